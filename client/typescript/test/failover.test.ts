import assert from "node:assert/strict";
import { before, test } from "node:test";
import { Client, type HoldfastError, type Watch } from "../src";
import { deferred, freeAddress, open, PATIENCE_MS, Relay, startCluster, until, type Node } from "./harness";

let nodes: Node[];
let endpoints: string[];

before(async () => {
  nodes = await startCluster(["a", "b", "c"], {}, { shards: 3, leader_regions: ["c"] });
  endpoints = nodes.map((node) => node.address);
  for (const endpoint of endpoints) {
    const client = new Client(endpoint, { timeoutMs: PATIENCE_MS });
    await client.set("stored", "1");
    await client.get("stored", { consistency: "linearizable" });
    await client.close();
  }
});

async function readRegion(client: Client): Promise<string> {
  const { value, replica } = await client.get("stored", { consistency: "local" });
  assert.equal(String(value), "1");
  return replica.region;
}

/** Collects the keys of a watch's first `count` events. */
async function firstKeys(watch: Watch, count: number): Promise<string[]> {
  const keys: string[] = [];
  for await (const { events } of watch) {
    keys.push(...events.map(({ key }) => String(key)));
    if (keys.length >= count) break;
  }
  return keys;
}

test("the first reads go to the client's region, or else to the first endpoint", async (t) => {
  const { sessionToken } = await open(t, endpoints).set("stored", "1");
  for (const [index, region] of ["a", "b", "c"].entries()) {
    const found = await open(t, endpoints[index]!).session(sessionToken).get("stored");
    assert.equal(String(found.value), "1");
    const client = open(t, endpoints[(index + 1) % 3]!, { region });
    const reads = await Promise.all(Array.from({ length: 20 }, () => client.get("stored", { consistency: "local" })));
    assert.deepEqual(new Set(reads.map(({ replica }) => replica.region)), new Set([region]));
  }
  const warnings: string[] = [];
  const lost = open(t, endpoints, { region: "mars", onWarning: ({ message }) => warnings.push(message) });
  assert.equal((await lost.get("stored", { consistency: "local" })).replica.region, "a");
  assert.match(warnings.join(), /"mars".*\["a","b","c"\]/);
});

for (const fault of ["frozen", "killed"]) {
  test(`reads, writes and a watch outlive the ${fault} leader, and reads return to it`, async (t) => {
    const near = nodes[2]!;
    t.after(() => near.thaw());
    const client = open(t, near.address, { region: "c" });
    assert.equal(await readRegion(client), "c");
    const keys = Array.from({ length: 20 }, (_, number) => `${fault}/${number}`);
    const watched = firstKeys(await client.watch({ prefix: `${fault}/` }), keys.length);
    for (const key of keys.slice(0, 10)) await client.set(key, "1", { ifAbsent: true });

    if (fault === "frozen") await near.freeze();
    else await near.kill();
    const [region] = await Promise.all([readRegion(client), client.set(keys[10]!, "1", { ifAbsent: true })]);
    assert.notEqual(region, "c");
    for (const key of keys.slice(11)) await client.set(key, "1", { ifAbsent: true });
    assert.deepEqual((await watched).sort(), keys.sort());

    if (fault === "frozen") near.thaw();
    else await near.start();
    await until("reads are local again", async () => (await readRegion(client)) === "c");
  });
}

test("behind one address, a new connection leaves a frozen node", async (t) => {
  const relay = await Relay.start(t, endpoints[0]!);
  const client = open(t, relay.address);
  assert.equal(await readRegion(client), "a");
  relay.target = endpoints[1]!;
  await nodes[0]!.freeze();
  t.after(() => nodes[0]!.thaw());
  assert.equal(await readRegion(client), "b");
});

test("calls with short timeouts also leave a frozen node", async (t) => {
  const client = open(t, endpoints);
  await until("reads go to the first endpoint", async () => (await readRegion(client)) === "a");
  await nodes[0]!.freeze();
  t.after(() => nodes[0]!.thaw());
  const read = () => client.get("stored", { consistency: "local", timeoutMs: 80 }).catch(() => undefined);
  await until("a read succeeds", read);
});

test("without a quorum, reads and loads work, a write fails, and a watch waits", async (t) => {
  const client = open(t, endpoints[0]!);
  const watched = firstKeys(await client.watch("quorum"), 1);
  const others = nodes.slice(1);
  t.after(() => others.forEach((node) => node.thaw()));
  for (const node of others) await node.freeze();
  await until("the node refuses watches", () =>
    client.watch("other", { timeoutMs: 300 }).then(
      (watch) => watch.close(),
      (error: HoldfastError) => error.reason === "BEHIND",
    ),
  );
  // Until then, the node holds a write for nearly all of its time, and its response races the deadline.
  await until("the node fails writes at once", () =>
    client.delete("other", { timeoutMs: 300 }).then(
      () => false,
      (error: HoldfastError) => error.metadata.leaderless_ms,
    ),
  );
  assert.equal(await readRegion(client), "a");
  await assert.rejects(client.set("other", "1", { timeoutMs: 3000 }), { reason: /^NO_(LEADER|QUORUM)$/ });
  assert.equal(String(await client.getOrLoad("missing", () => "own", { timeoutMs: 500 })), "own");
  others.forEach((node) => node.thaw());
  await client.set("quorum", "1");
  assert.deepEqual(await watched, ["quorum"]);
});

test("a watch that has lost its position reports that, or starts again from the first state", async (t) => {
  const [node] = await startCluster(["a"]);
  const [direct, relay] = [open(t, node!.address), await Relay.start(t, node!.address)];
  const client = open(t, relay.address);
  const plain = (await client.watch("key"))[Symbol.asyncIterator]();
  const restarting = await client.watch("key", { firstState: true, withValues: true });
  // After a graceful stop, a node has no log to replay, and so no history.
  relay.dropsResponses = true;
  await direct.set("key", "missed");
  await node!.kill("SIGTERM");
  relay.dropsResponses = false;
  await node!.start();
  await assert.rejects(plain.next(), { reason: "COMPACTED" });
  let resets = 0;
  for await (const { reset, events } of restarting) {
    resets += Number(reset);
    if (events.some(({ entry }) => String(entry?.value) === "missed")) break;
  }
  assert.equal(resets, 2);
});

test("a watch waits for an unreachable node, until it is aborted or closed", async (t) => {
  const relay = await Relay.start(t, endpoints[0]!);
  const [allWait, controller] = [deferred(), new AbortController()];
  let waiting = 0;
  const client = open(t, relay.address, { timeoutMs: 2000, onWarning: () => ++waiting === 3 && allWait.resolve() });
  const resumed = firstKeys(await client.watch("absence"), 1);
  const aborted = firstKeys(await client.watch("absence", { signal: controller.signal }), 1);
  const closable = await client.watch("absence");
  const closed = firstKeys(closable, 1);
  relay.target = await freeAddress();
  relay.disconnect();
  await Promise.race([allWait.promise, resumed]);
  controller.abort(new RangeError());
  await assert.rejects(aborted, RangeError);
  closable.close();
  assert.deepEqual(await closed, []);
  await open(t, endpoints).set("absence", "1");
  relay.target = endpoints[0]!;
  assert.deepEqual(await resumed, ["absence"]);
});
