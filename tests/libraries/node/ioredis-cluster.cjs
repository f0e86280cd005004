// Runs cache operations through ioredis in cluster mode until standard input closes. Any error ends the process.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const { url } = require("./server.cjs");

const KEYS = Array.from({ length: 40 }, (_, number) => `io:${number}`);

/**
 * @param {import("ioredis").Cluster} cluster
 * @param {string} value
 * @returns {Promise<void>}
 */
async function useCache(cluster, value) {
  for (const key of KEYS) {
    assert.equal(await cluster.set(key, value, "EX", 600), "OK");
    const replies = await cluster.multi().set(key, value, "EX", 600).get(key).exec();
    assert.deepEqual(replies, [[null, "OK"], [null, value]]);
    assert.deepEqual(await cluster.pipeline().exists(key).get(key).exec(), [[null, 1], [null, value]]);
    assert.equal(await cluster.get(key), value);
  }
}

/** @returns {Promise<void>} */
async function main() {
  let isRunning = true;
  process.stdin.on("end", () => (isRunning = false)).resume();
  const cluster = new Redis.Cluster([url]);
  await useCache(cluster, "first");
  process.stdout.write("running\n");
  for (let round = 0; isRunning; round++) {
    await useCache(cluster, `round ${round}`);
  }
  await useCache(cluster, "last");
  assert.ok(cluster.nodes("master").length > 1, "the client uses one master");
  cluster.disconnect();
  process.stdout.write("passed\n");
}

main();
