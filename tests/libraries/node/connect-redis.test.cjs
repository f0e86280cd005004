const assert = require("node:assert/strict");
const { test } = require("node:test");
// Its name resolves only for `import`, which ignores NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const { createClient } = require("redis");
const { url } = require("./server.cjs");

async function connect(t) {
  const client = await createClient({ url }).connect();
  t.after(() => client.destroy());
  return [new RedisStore({ client }), client];
}

test("a session is stored, touched and destroyed", async (t) => {
  const [store, client] = await connect(t);
  await store.set("ada", { cookie: {}, user: "Ada" });
  assert.equal((await store.get("ada")).user, "Ada");
  assert.ok((await client.ttl("sess:ada")) > 600);
  await store.touch("ada", { cookie: { expires: new Date(Date.now() + 600_000) } });
  const ttl = await client.ttl("sess:ada");
  assert.ok(ttl > 0 && ttl <= 600, `TTL ${ttl}`);
  await store.destroy("ada");
  assert.equal(await store.get("ada"), null);
});

test("1,200 sessions are listed and cleared", async (t) => {
  const [store] = await connect(t);
  const ids = Array.from({ length: 1200 }, (_, i) => `id${i}`);
  await Promise.all(ids.map((id) => store.set(id, { cookie: {}, user: id })));
  assert.equal(await store.length(), ids.length);
  assert.deepEqual(new Set((await store.all()).map((session) => session.user)), new Set(ids));
  await store.clear();
  assert.deepEqual(await store.ids(), []);
});
