// node-redis's client-side cache, with writes through another node. The leader changes before stdin closes.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { BasicClientSideCache, createClient } = require("redis");
const { url } = require("./server.cjs");

const WAIT_MS = 30_000;

async function connect(trackingMode) {
  const cache = new BasicClientSideCache({ trackingMode, cacheable: () => true });
  const client = await createClient({ url, RESP: 3, clientSideCache: cache }).connect();
  return { cache, client, key: `node-redis-caching:${trackingMode}` };
}

async function untilLocalHit({ cache, client, key }, expected) {
  const deadline = Date.now() + WAIT_MS;
  for (;;) {
    const hits = cache.stats().hitCount;
    const value = await client.get(key);
    if (value === expected && cache.stats().hitCount > hits) return;
    assert.ok(Date.now() < deadline, `${key} is ${value}, and no local hit of ${expected}`);
    await sleep(5);
  }
}

async function main() {
  const writer = await createClient({ url: `redis://127.0.0.1:${process.env.OTHER_PORT}` }).connect();
  const readers = await Promise.all(["plain", "optin", "optout"].map(connect));
  const writeElsewhere = async (value) => {
    for (const reader of readers) {
      await writer.set(reader.key, value);
      await untilLocalHit(reader, value);
    }
  };

  for (const reader of readers) {
    for (let round = 0; round < 10; round++) {
      await reader.client.set(reader.key, `own ${round}`);
      assert.equal(await reader.client.get(reader.key), `own ${round}`);
      await untilLocalHit(reader, `own ${round}`);
    }
  }
  await writeElsewhere("old leader");
  console.log("cached");

  await once(process.stdin.resume(), "end");
  await writeElsewhere("new leader");
  for (const client of [writer, ...readers.map((reader) => reader.client)]) client.destroy();
  console.log("passed");
}

main();
