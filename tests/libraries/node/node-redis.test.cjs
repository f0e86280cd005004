const assert = require("node:assert/strict");
const { test } = require("node:test");
const { url } = require("./server.cjs");

for (const name of ["redis", "redis4"]) {
  const { createClient, WatchError } = require(name);

  const connect = async (t, database = 0) => {
    const client = await createClient({ url: `${url}/${database}` }).connect();
    t.after(() => client.disconnect());
    return client;
  };

  test(`${name}: set, get and expiry`, async (t) => {
    const client = await connect(t);
    assert.equal(await client.set(`${name}:user`, "Ada", { EX: 600, NX: true }), "OK");
    assert.deepEqual(await client.mGet([`${name}:user`, `${name}:missing`]), ["Ada", null]);
    assert.ok((await client.ttl(`${name}:user`)) > 0);
  });

  for (const exec of ["exec", "execAsPipeline"]) {
    test(`${name}: ${exec} returns each reply`, async (t) => {
      const [client, key] = [await connect(t), `${name}:n`];
      assert.deepEqual(await client.multi().set(key, "1").incr(key).get(key)[exec](), ["OK", 2, "2"]);
    });
  }

  test(`${name}: watch detects another writer`, async (t) => {
    const [client, other, key] = [await connect(t), await connect(t), `${name}:watched`];
    await client.watch(key);
    await other.set(key, "other");
    await assert.rejects(client.multi().set(key, "mine").exec(), WatchError);
    assert.equal(await client.get(key), "other");
  });

  // Version 4 parses the cursor as a double.
  test(`${name}: scanIterator finds every key`, async (t) => {
    const client = await connect(t);
    const keys = Array.from({ length: 100 }, (_, i) => `${name}:scan:${i}`);
    await client.mSet(keys.map((key) => [key, "value"]));
    const found = [];
    for await (const page of client.scanIterator({ MATCH: `${name}:scan:*` })) found.push(page);
    assert.deepEqual(new Set(found.flat()), new Set(keys));
  });
}
