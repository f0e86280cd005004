const assert = require("node:assert/strict");
const { test } = require("node:test");
const Redis = require("ioredis");
const { url } = require("./server.cjs");

function connect(t, database = 0) {
  const client = new Redis(`${url}/${database}`);
  t.after(() => client.disconnect());
  return client;
}

test("set, get and expiry", async (t) => {
  const client = connect(t);
  assert.equal(await client.set("io:user", "Ada", "EX", 600, "NX"), "OK");
  assert.equal(await client.get("io:user"), "Ada");
  assert.ok((await client.ttl("io:user")) > 0);
});

for (const kind of ["pipeline", "multi"]) {
  test(`${kind} returns each reply`, async (t) => {
    const replies = await connect(t)[kind]().set("io:n", 1).incr("io:n").get("io:n").exec();
    assert.deepEqual(replies, [[null, "OK"], [null, 2], [null, "2"]]);
  });
}

test("watch detects another writer", async (t) => {
  const [client, other] = [connect(t), connect(t)];
  await client.watch("io:watched");
  await other.set("io:watched", "other");
  assert.equal(await client.multi().set("io:watched", "mine").exec(), null);
  assert.equal(await client.get("io:watched"), "other");
});

test("concurrent incr is exact", async (t) => {
  const clients = [connect(t), connect(t), connect(t)];
  const counts = await Promise.all(Array.from({ length: 300 }, (_, i) => clients[i % 3].incr("io:visits")));
  assert.equal(new Set(counts).size, 300);
  assert.equal(await clients[0].get("io:visits"), "300");
});

test("scanStream finds every key", async (t) => {
  const client = connect(t);
  const keys = Array.from({ length: 100 }, (_, i) => `io:scan:${i}`);
  await client.mset(keys.flatMap((key) => [key, "value"]));
  const pages = await client.scanStream({ match: "io:scan:*" }).toArray();
  assert.deepEqual(new Set(pages.flat()), new Set(keys));
});

test("database 1 is separate", async (t) => {
  const [zero, one] = [connect(t), connect(t, 1)];
  await one.set("io:place", "one");
  assert.equal(await zero.get("io:place"), null);
  assert.equal(await one.get("io:place"), "one");
});

test("defineCommand runs a script", async (t) => {
  const client = connect(t);
  client.defineCommand("add", { numberOfKeys: 1, lua: "return redis.call('INCRBY', KEYS[1], ARGV[1])" });
  assert.equal(await client.add("io:scripted", 2), 2);
  assert.deepEqual(await client.multi().add("io:scripted", 3).get("io:scripted").exec(), [[null, 5], [null, "5"]]);
});
