import assert from "node:assert/strict";
import { createServer } from "node:http";
import { before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, HoldfastError, type Entry } from "../src";
import { RequestIds } from "../src/request-ids";
import { SessionToken } from "../src/token";
import { deferred, freeAddress, listen, open, PATIENCE_MS, Relay, seededBytes, startCluster, until } from "./harness";

let address: string;

before(async () => {
  const origin = createServer((request, response) => {
    if (request.url === "/broken") response.writeHead(500).end();
    else setTimeout(() => response.end("slow"), 3000);
  });
  const [node] = await startCluster(["a"], {
    upstreams: { origin: { http: { url: `http://${await listen(origin)}/{1}` } } },
    policies: [{ match: "origin/*", upstream: "origin", ttl: "1min" }],
    policy_defaults: { max_value_bytes: "8MiB" },
  });
  address = node!.address;
});

test("entries report their state, and follow invalidation and deletion", async (t) => {
  const client = open(t, address);
  const options = { ttlMs: 600_000, staleWhileRevalidateMs: Infinity, tags: ["t"], contentType: "text/plain" };
  const { version } = await client.set("entry", "é", options);
  const found = await client.get("entry");
  assert.deepEqual(
    [found.value?.toString(), found.state, found.version, found.contentType, found.replica.region],
    ["é", "fresh", version, "text/plain", "a"],
  );
  assert(Math.abs(found.ttlMs! + found.ageMs - 600_000) < 10);
  assert.equal((await client.get("entry", { ifVersionNot: version })).value, undefined);
  await client.invalidate({ tag: "t" });
  for (const consistency of ["session", "local", "linearizable", { maxStalenessMs: 500 }] as const) {
    assert.equal((await client.get("entry", { consistency })).state, "stale");
  }
  assert.equal((await client.delete("entry")).existed, true);
  const missing = await client.get("entry");
  assert.deepEqual([missing.state, missing.value], ["miss", undefined]);
});

test("empty, binary and large values come back unchanged", async (t) => {
  const client = open(t, address);
  const key = new Uint8Array([9, 0, 255, 128]).subarray(1);
  for (const value of [Buffer.alloc(0), Buffer.from([0, 255]), seededBytes(8 << 20)]) {
    await client.set(key, value);
    assert((await client.get(Buffer.from([0, 255, 128]))).value?.equals(value));
  }
  await assert.rejects(client.set(key, Buffer.alloc(11 << 20)), { reason: "TOO_LARGE", applied: "no" });
});

test("a batch has an entry or an error for each key", async (t) => {
  const client = open(t, address);
  await client.set("batch", "1");
  const [stored, missing, broken] = (await client.batchGet(["batch", "absent", "origin/broken"])).entries;
  assert.deepEqual([(stored as Entry).value?.toString(), (missing as Entry).state], ["1", "miss"]);
  assert(broken instanceof HoldfastError);
  assert.deepEqual([broken.reason, broken.metadata.upstream], ["UPSTREAM_FAILED", "origin"]);
});

test("a conflict reports the current version", async (t) => {
  const client = open(t, address);
  const { version } = await client.set("conflict", "1", { ifAbsent: true });
  for (const condition of [{ ifAbsent: true }, { ifVersion: 0 }, { ifVersion: version + 1 }]) {
    await assert.rejects(client.set("conflict", "2", condition), (error: HoldfastError) => {
      assert.deepEqual([error.reason, error.applied, error.metadata.version], ["VERSION_CONFLICT", "no", `${version}`]);
      return true;
    });
  }
  await client.set("conflict", "2", { ifVersion: version });
});

test("bad arguments are refused", async (t) => {
  const client = open(t, address);
  for (const endpoints of [[], "host", "host:0", "ftp://host:1", ["https://a:1", "b:1"], undefined as never]) {
    assert.throws(() => new Client(endpoints), /endpoint/);
  }
  const invalid = [{ zone: "z" }, { region: "r", discover: false }, { token: "a\nb" }, { tls: { ca: "ca.pem" } }];
  const caches = [{ nearCache: 1 as never }, { nearCache: { maxBytes: 0 } }, { nearCache: { maxStalenessMs: NaN } }];
  for (const options of [...invalid, ...caches]) assert.throws(() => new Client(address, options), TypeError);
  for (const token of ["no token", "AAAA", "A", "AQGAIAE"]) assert.throws(() => client.session(token), /session token/);
  const calls = [
    () => client.get(7 as never),
    () => client.get("key", { timeoutMs: 0 }),
    () => client.get("key", { consistency: "strong" as never }),
    () => client.get("key", { signal: new AbortController() as never }),
    () => client.batchGet("key" as never),
    () => client.set("key", {} as never),
    () => client.set("key", "value", 60 as never),
    () => client.set("key", "value", { ttlMs: NaN }),
    () => client.set("key", "value", { ifVersion: 1.5 }),
    () => client.set("key", "value", { tags: "tag" as never }),
    () => client.delete({ all: false } as never),
    () => client.delete({ tag: "tag", all: true }),
    () => client.getOrLoad("key", () => undefined as never),
  ];
  for (const call of calls) await assert.rejects(call, TypeError, String(call));
  await assert.rejects(client.get(""), { reason: "INVALID_FIELD" });
  await assert.rejects(client.delete({ prefix: "" }), { reason: "INVALID_FIELD", applied: "no" });
});

test("free addresses differ, and their blocks are reserved against other processes", async () => {
  const addresses = await Promise.all(Array.from({ length: 150 }, freeAddress));
  const ports = new Set(addresses.map((free) => Number(free.split(":")[1])));
  assert.equal(ports.size, 150);
  for (const port of ports) {
    assert(port > 10_000 && port < 32_000 && port % 100 > 0, `port ${port}`);
    await assert.rejects(listen(createServer(), port - (port % 100)), { code: "EADDRINUSE" });
  }
});

test("tokens merge by maximum, and a later epoch replaces an earlier one", () => {
  const token = new SessionToken();
  const above53Bits = [0x81, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x01];
  token.merge(Buffer.from([1, 1, 2, 5, 10, ...above53Bits]));
  token.merge(Buffer.from([1, 1, 0, 3, 2, 4]));
  assert.deepEqual([...token.bytes], [1, 1, 0, 3, 2, 5, 10, ...above53Bits]);
  token.merge(Buffer.from([1, 2, 7, 1]));
  token.merge(Buffer.from([1, 1, 7, 9]));
  assert.deepEqual([...token.bytes], [1, 2, 7, 1]);
});

test("a session from another epoch fails once and starts afresh", async (t) => {
  const foreign = Buffer.from([1, 99, 0, 1]).toString("base64url");
  const session = open(t, address).session(foreign);
  await assert.rejects(session.get("absent"), { reason: "TOKEN_EPOCH" });
  assert.equal((await session.get("absent")).state, "miss");
  session.observe(foreign);
  assert.equal(String(await session.getOrLoad("epoch", () => "loaded")), "loaded");
});

test("concurrent writes all succeed", async (t) => {
  const client = open(t, address);
  const writes = await Promise.all(Array.from({ length: 50 }, (_, number) => client.set(`many/${number}`, "")));
  assert.equal(new Set(writes.map(({ version }) => version)).size, 50);
});

test("a write beyond the request ID window waits for the oldest one", async () => {
  const [ids, oldest, call] = [new RequestIds(), deferred(), new AbortController()];
  const sent: unknown[] = [];
  const write = (done?: Promise<void>) => ids.use(call, async (id) => (sent.push([id.seq, id.doneBelow]), done));
  const first = write(oldest.promise);
  await Promise.all(Array.from({ length: 1023 }, () => write()));
  const beyond = write();
  await sleep(0);
  assert.deepEqual(sent.at(-1), [1024, 1]);
  oldest.resolve();
  await Promise.all([first, beyond]);
  assert.deepEqual(sent.at(-1), [1025, 1025]);
});

test("a write whose response is lost is applied once", async (t) => {
  const [direct, relay] = [open(t, address), await Relay.start(t, address)];
  const client = open(t, [relay.address, address]);
  await until("the relay carries the calls", async () => (await client.get("once")) && relay.carried > 500);
  relay.dropsResponses = true;
  const { version } = await client.set("once", "1", { ifAbsent: true });
  assert.equal((await direct.get("once")).version, version);
});

test("a failed write tells whether it may have been applied", async (t) => {
  const unreachable = open(t, await freeAddress(), { timeoutMs: 3000 });
  await assert.rejects(unreachable.set("key", "1"), { reason: "CONNECTION", applied: "no", message: /ECONNREFUSED/ });
  const relay = await Relay.start(t, address);
  const client = open(t, relay.address);
  await client.get("key");
  relay.dropsResponses = true;
  await assert.rejects(client.set("key", "1", { timeoutMs: 300 }), { reason: "DEADLINE", applied: "unknown" });
});

test("a write gives up before the cluster can forget its request ID", { timeout: PATIENCE_MS }, async (t) => {
  const client = open(t, await freeAddress(), { timeoutMs: Infinity });
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const write = client.set("key", "1");
  t.mock.timers.tick(300_000);
  await assert.rejects(write, HoldfastError);
});

test("abort and close end calls in flight, and close leaves no socket", async (t) => {
  const relay = await Relay.start(t, address);
  const client = open(t, relay.address);
  await client.get("key");
  relay.dropsResponses = true;
  const controller = new AbortController();
  const aborted = client.get("key", { signal: controller.signal });
  const closed = assert.rejects(client.set("closed", "1"), { reason: "CLOSED", applied: "unknown" });
  const direct = open(t, address);
  await until("the write has arrived", async () => (await direct.get("closed")).value);
  controller.abort(new RangeError());
  await assert.rejects(aborted, RangeError);
  await assert.rejects(client.set("key", "1", { signal: controller.signal }), RangeError);
  await client.close();
  await closed;
  for (const call of [client.get("key"), client.getOrLoad("key", () => ""), client.watch("key")]) {
    await assert.rejects(call, { reason: "CLOSED" });
  }
  await until("the sockets are closed", () => relay.sockets.size === 0);
});

test("slow links and slow upstreams are not failures", { concurrency: true }, async (t) => {
  const value = seededBytes(1_000_000);
  await open(t, address).set("slow/get", value);
  await open(t, address).set("slow/small", value.subarray(0, 140_000));
  await open(t, address).set("slow/rest", value.subarray(140_000));
  const transfer = (name: string, sockets: number, call: (client: Client, relay: Relay) => Promise<unknown>) =>
    t.test(name, async (t) => {
      const relay = await Relay.start(t, address);
      relay.bytesPerSecond = 2_500_000 / 8;
      await call(open(t, relay.address), relay);
      assert.equal(relay.connections, sockets);
      assert(relay.carried > value.length && relay.carried < 1.05 * value.length, `carried ${relay.carried} bytes`);
    });
  await Promise.all([
    // The client has a gRPC channel, and opens a stream for small calls and one for large values as it needs them.
    transfer("download", 2, (client) => client.get("slow/get")),
    transfer("download on a stream", 3, async (client, relay) => {
      await until(
        "a stream has calls",
        async () => (await client.get("absent")) && (relay.upgraded[0]?.bytesRead ?? 0) > 200,
      );
      await client.get("slow/small");
      await until("a second stream has opened", () => relay.upgraded[1]?.bytesWritten);
      await client.get("slow/rest");
    }),
    transfer("upload", 1, (client) => client.set("slow/set", value)),
    t.test("upstream", async (t) => {
      const [first, second] = [await Relay.start(t, address), await Relay.start(t, address)];
      const client = open(t, [first.address, second.address], { timeoutMs: 5500 });
      assert.equal(String((await client.get("origin/slow")).value), "slow");
      const carried = first.carried;
      await client.set("slow/after", value);
      await client.get("slow/after");
      assert(first.carried > carried + 2 * value.length);
    }),
  ]);
});

test("a watch sends the first state and changes, and another continues from its token", async (t) => {
  const client = open(t, address);
  await client.set("watch/1", "1");
  const watch = await client.watch({ prefix: "watch/" }, { firstState: true, withValues: true });
  await client.delete("watch/1");
  const seen = [];
  for await (const { reset, events } of watch) {
    if (reset) seen.push("reset");
    seen.push(...events.map(({ cause, key, entry }) => `${cause} ${String(key)} ${String(entry?.value)}`));
    if (events.some((event) => event.removed)) break;
  }
  assert.deepEqual(seen, ["reset", "stored watch/1 1", "delete watch/1 undefined"]);
  await client.set("watch/2", "2");
  const updates = (await client.watch({ prefix: "watch/" }, { after: watch.sessionToken }))[Symbol.asyncIterator]();
  const next = await updates.next();
  assert(!next.done);
  assert.deepEqual(
    next.value.events.map(({ key }) => String(key)),
    ["watch/2"],
  );
});

test("a waiting watch throws on abort, and ends on close", async (t) => {
  const [client, controller] = [open(t, address), new AbortController()];
  const aborted = (await client.watch("idle", { signal: controller.signal }))[Symbol.asyncIterator]().next();
  const closed = (await client.watch("idle"))[Symbol.asyncIterator]().next();
  controller.abort(new RangeError());
  await assert.rejects(aborted, RangeError);
  await client.close();
  assert.equal((await closed).done, true);
});
