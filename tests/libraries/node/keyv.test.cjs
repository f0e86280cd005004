// Keyv, and cache-manager on top of it. Both report failures as events and return a default.
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { default: KeyvRedis } = require("@keyv/redis");
const { createCache } = require("cache-manager");
const { Keyv } = require("keyv");
const { url } = require("./server.cjs");

function keyvTest(name, body) {
  test(name, async (t) => {
    // Without a namespace, it would list and clear the other suites' keys.
    const keyv = new Keyv(new KeyvRedis(url), { namespace: "keyv" });
    const errors = [];
    keyv.on("error", (error) => errors.push(error));
    t.after(() => keyv.disconnect());
    await body(keyv);
    assert.deepEqual(errors, []);
  });
}

keyvTest("set, get and delete", async (keyv) => {
  assert.equal(await keyv.set("user", { name: "Ada" }, 600_000), true);
  assert.deepEqual(await keyv.get("user"), { name: "Ada" });
  assert.equal(await keyv.delete("user"), true);
  assert.equal(await keyv.has("user"), false);
});

keyvTest("batches", async (keyv) => {
  await keyv.setMany([{ key: "a", value: 1 }, { key: "b", value: 2, ttl: 600_000 }]);
  assert.deepEqual(await keyv.getMany(["a", "missing", "b"]), [1, undefined, 2]);
  assert.deepEqual(await keyv.hasMany(["a", "missing", "b"]), [true, false, true]);
  assert.deepEqual(await keyv.deleteMany(["a", "b"]), [true, true]);
  assert.deepEqual(await keyv.getMany(["a", "b"]), [undefined, undefined]);
});

keyvTest("iterator and clear", async (keyv) => {
  await keyv.set("listed", "value");
  const values = [];
  for await (const [, value] of keyv.iterator()) values.push(value);
  assert.deepEqual(values, ["value"]);
  await keyv.clear();
  assert.equal(await keyv.get("listed"), undefined);
});

keyvTest("cache-manager: wrap runs its function once", async (keyv) => {
  const cache = createCache({ stores: [keyv] });
  let calls = 0;
  const load = () => cache.wrap("wrapped", () => ++calls, 600_000);
  assert.deepEqual([await load(), await load()], [1, 1]);
  await cache.del("wrapped");
  assert.equal(await load(), 2);
});

keyvTest("cache-manager: batches and clear", async (keyv) => {
  const cache = createCache({ stores: [keyv] });
  await cache.set("x", 1);
  await cache.mset([{ key: "y", value: 2 }, { key: "z", value: 3 }]);
  assert.deepEqual(await cache.mget(["x", "y", "z"]), [1, 2, 3]);
  await cache.mdel(["x", "y"]);
  assert.deepEqual(await cache.mget(["x", "y", "z"]), [undefined, undefined, 3]);
  await cache.clear();
  assert.equal(await cache.get("z"), undefined);
});
