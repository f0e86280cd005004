/** Exchange streams, and what is particular to this library's near cache. tests/loading has the rules that all share. */

import * as grpc from "@grpc/grpc-js";
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { createServer, type ServerResponse } from "node:http";
import type { Socket } from "node:net";
import { before, test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, v1, type ReadEntry } from "../src";
import type { ExchangeCall__Output as Call } from "../src/generated/holdfast/v1/ExchangeCall";
import type { ExchangeResponse } from "../src/generated/holdfast/v1/ExchangeResponse";
import { FrameParser } from "../src/wire/frames";
import { frame, listen, open, PATIENCE_MS, Relay, seededBytes, startCluster, until, untilNear } from "./harness";

/** A stalled machine does not end the proof. */
const nearCache = { maxStalenessMs: PATIENCE_MS };
const held: ServerResponse[] = [];
let address: string;

before(async () => {
  const origin = createServer((_, response) => held.push(response));
  const [node] = await startCluster(["a"], {
    upstreams: { origin: { http: { url: `http://${await listen(origin)}/{1}` } } },
    policies: [{ match: "origin/*", upstream: "origin", ttl: "1min" }],
  });
  address = node!.address;
  await using client = new Client(address, { timeoutMs: PATIENCE_MS });
  await client.set("key", "stored");
});

const refuse = (socket: Socket) => socket.end("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
const message = (response: ExchangeResponse) => frame(v1.ExchangeResponse.serialize(response));

/**
 * Returns a client whose first upgrade reaches a script, and whose other sockets reach the node. The script answers the
 * key "ready" itself, and passes any other call to `onCall`.
 */
async function scripted(t: TestContext, onCall: (socket: Socket, call: Call) => void) {
  const relay = await Relay.start(t, address);
  relay.onUpgrade = (socket) => {
    relay.onUpgrade = undefined;
    socket.write("HTTP/1.1 101 Switching Protocols\r\nUpgrade: holdfast-exchange\r\n\r\n");
    const parser = new FrameParser((bytes) => {
      const { calls } = v1.ExchangeRequest.deserialize(bytes);
      if (calls.length === 0) socket.write(message({ version: 1 }));
      for (const call of calls) {
        if (String(call.get?.key) !== "ready") onCall(socket, call);
        else socket.write(message({ replies: [{ id: call.id, answer: { value: Buffer.from("script") } }] }));
      }
    });
    socket.on("data", (chunk: Buffer) => parser.push(chunk, 0, chunk.length));
  };
  const client = open(t, relay.address);
  await until("the script has the calls", async () => (await client.get("ready")).value);
  return { client, relay };
}

test("bursts beyond the limits of a message stay on the upgraded socket", async (t) => {
  const relay = await Relay.start(t, address);
  const client = open(t, relay.address, { nearCache });
  await untilNear(client, "key");
  const [socket] = relay.upgraded;
  const keys = Array.from({ length: 1000 }, () => "key");
  const gets = Array.from({ length: 2500 }, () => client.get("key", { consistency: "local" }));
  const batches = Array.from({ length: 10 }, () => client.batchGet(keys, { consistency: "local" }));
  const entries = [...(await Promise.all(gets)), ...(await Promise.all(batches)).flatMap(({ entries }) => entries)];
  assert.equal(entries.filter((entry) => String((entry as ReadEntry).value) === "stored").length, 12_500);
  await assert.rejects(client.batchGet(Array.from({ length: 9000 }, () => "key")), { reason: "INVALID_FIELD" });
  assert(!socket!.destroyed && socket!.bytesRead > 12_500 * "key".length);
});

test("half of a surrogate pair in a text spares the stream", async (t) => {
  const relay = await Relay.start(t, address);
  const client = open(t, relay.address, { nearCache });
  await untilNear(client, "key");
  const [socket] = relay.upgraded;
  const cut = "a😀".slice(0, 2);
  await assert.rejects(client.set("cut", "value", { contentType: cut }), { reason: "INVALID_FIELD" });
  await client.set("cut", "value", { tags: [cut] });
  await client.delete({ tag: cut });
  assert.equal((await client.get("cut")).state, "miss");
  assert(!socket!.destroyed);
});

test("a slow miss and a large value leave the shared stream free", async (t) => {
  const value = seededBytes(500_000);
  const relay = await Relay.start(t, address);
  const client = open(t, relay.address, { nearCache });
  await untilNear(client, "key");
  const [shared] = relay.upgraded;
  const slow = client.get("origin/slow");
  await until("the fetch has begun", () => held.length);
  await client.set("large", value);
  assert((await untilNear(client, "large")).value!.equals(value));
  assert(shared!.bytesRead + shared!.bytesWritten < value.length / 2);
  held.pop()!.end("late");
  assert.equal(String((await slow).value), "late");
});

test("gRPC carries the stream while the upgrade is refused, and the upgrade is tried again", async (t) => {
  const relay = await Relay.start(t, address);
  relay.onUpgrade = refuse;
  const client = open(t, relay.address, { nearCache });
  await client.set("refused", "old");
  await untilNear(client, "refused");
  await open(t, address).set("refused", "new");
  await until("the invalidation arrives", async () => String((await client.get("refused")).value) === "new");
  relay.onUpgrade = undefined;
  await until(
    "the upgrade is tried again",
    async () => (await client.get("key", { consistency: "local" })) && relay.upgraded.length,
  );
});

test("calls do not wait for an upgrade that hangs", async (t) => {
  const relay = await Relay.start(t, address);
  const hung: Socket[] = [];
  relay.onUpgrade = (socket) => hung.push(socket.resume());
  const client = open(t, relay.address, { nearCache });
  await until("a call ends while an upgrade hangs", async () => {
    assert.equal(String((await client.get("key", { consistency: "local" })).value), "stored");
    return hung.some((socket) => !socket.readableEnded);
  });
  assert.equal(String((await client.get("key")).value), "stored");
});

test("a node of version 0 gets unary calls, and nothing is kept", async (t) => {
  const server = new grpc.Server();
  const seen = { streams: 0, streamedCalls: 0 };
  const answer = { value: Buffer.from("old"), state: "STATE_FRESH", stored: true };
  server.addService(v1.CacheService.service, {
    Get: (_: unknown, done: grpc.sendUnaryData<object>) => done(null, { answer }),
    BatchGet: (_: unknown, done: grpc.sendUnaryData<object>) => done(null, { results: [{ answer }] }),
    Exchange(stream: grpc.ServerDuplexStream<{ calls: Call[] }, object>) {
      stream.on("cancelled", () => seen.streams++);
      stream.on("data", ({ calls }: { calls: Call[] }) => ((seen.streamedCalls += calls.length), stream.write({})));
    },
  });
  const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  t.after(() => server.forceShutdown());
  const client = open(t, `127.0.0.1:${port}`, { nearCache });
  await until("the client gives up on the stream", async () => (await client.get("key")) && seen.streams);
  for (const entry of [await client.get("key"), (await client.batchGet(["key"])).entries[0] as ReadEntry]) {
    assert.deepEqual([String(entry.value), entry.isNear, entry.verifiedWithinMs], ["old", false, undefined]);
  }
  assert.equal(seen.streamedCalls, 0);
});

test("the end of a stream fails no call", { concurrency: true }, async (t) => {
  const conflict = { reason: "VERSION_CONFLICT", applied: "no" };
  const ending = (name: string, pauseMs: number, keepsConnection: boolean, end: (socket: Socket) => void) =>
    t.test(name, async (t) => {
      const { client, relay } = await scripted(t, end);
      const [channel] = relay.sockets;
      await sleep(pauseMs);
      // The reply to a read in the same message shows that the stream was not idle, even if the machine has stalled.
      await Promise.all([
        pauseMs === 0 && client.get("ready"),
        assert.rejects(client.set("key", "other", { ifAbsent: true }), conflict),
      ]);
      if (keepsConnection) assert(!channel!.destroyed);
      else await until("the connection is replaced", () => channel!.destroyed);
    });
  const trailers = (text: string) => (socket: Socket) => socket.end(frame(Buffer.from(text), 0x80));
  await Promise.all([
    ending("in order", 0, true, trailers("grpc-status: 0\r\n")),
    ending("after a pause", 1100, true, (socket) => socket.resetAndDestroy()),
    ending("with an error", 0, false, trailers("grpc-status: 14\r\n")),
    ending("with an invalid frame", 0, false, (socket) => socket.write("garbage")),
    ending("with an invalid message", 0, false, (socket) => socket.write(frame(Buffer.from([0x0a, 0x7f])))),
  ]);
});

test("a closing stream answers its calls, and takes no more", async (t) => {
  const calls: [Socket, Call][] = [];
  const { client } = await scripted(
    t,
    (socket, call) => (calls.push([socket, call]), socket.write(message({ closing: true }))),
  );
  const last = client.get("last");
  await until("calls go elsewhere", async () => !(await client.get("ready")).value);
  const [socket, { id }] = calls[0]!;
  socket.write(message({ replies: [{ id, answer: { value: Buffer.from("answered") } }] }));
  assert.equal(String((await last).value), "answered");
  await until("the client closes the stream", () => socket.readableEnded);
});

test("a call leaves a stream whose node is at fault", async (t) => {
  const error = { code: grpc.status.UNAVAILABLE, reason: "NO_LEADER" };
  const { client } = await scripted(t, (socket, { id }) => socket.write(message({ replies: [{ id, error }] })));
  assert.equal(String((await client.get("key")).value), "stored");
});

for (const carrier of ["the upgrade", "gRPC"]) {
  test(`over ${carrier}, a call keeps the process alive and a near cache does not`, async (t) => {
    const relay = await Relay.start(t, address);
    if (carrier === "gRPC") relay.onUpgrade = refuse;
    const script = `const [library, address, key] = process.argv.slice(1);
      const client = new (require(library).Client)(address, { nearCache: true, timeoutMs: ${PATIENCE_MS} });
      (async () => {
        while (!(await client.get("key")).isNear);
        process.stdout.write(String((await client.get(key)).value));
      })();`;
    const args = ["-e", script, require.resolve("../src"), relay.address, `origin/alive${carrier.length}`];
    const ended = promisify(execFile)(process.execPath, args, { timeout: PATIENCE_MS });
    await until("the fetch has begun", () => held.length);
    await sleep(300);
    held.pop()!.end("late");
    assert.equal((await ended).stdout, "late");
  });
}

test("results are plain objects of their own, whether near or remote", async (t) => {
  const client = open(t, address, { nearCache });
  await client.set("é", "plain", { ttlMs: 600_000, contentType: "text/plain" });
  const remote = await client.get("é", { consistency: "local" });
  const near = await untilNear(client, "é");
  assert.deepEqual(Object.keys(near), Object.keys(remote));
  for (const result of [remote, near]) assert.deepEqual({ ...result, replica: { ...result.replica } }, result);
  near.value!.fill(0);
  near.replica.region = "changed";
  const again = await untilNear(client, Buffer.from("é"));
  assert.deepEqual([String(again.value), again.replica.region, again.contentType], ["plain", "a", "text/plain"]);
  assert.equal((await client.get(Buffer.from("é", "latin1"))).state, "miss");
  await assert.rejects(client.get("é", { signal: AbortSignal.abort(new RangeError()) }), RangeError);
});

test("a loop of near hits still reads invalidations", async (t) => {
  const [client, writer] = [open(t, address, { nearCache: { maxStalenessMs: Infinity } }), open(t, address)];
  await writer.set("loop", "old");
  await untilNear(client, "loop");
  const written = writer.set("loop", "new");
  const deadline = performance.now() + PATIENCE_MS;
  while (String(await client.getOrLoad("loop", () => "")) === "old") assert(performance.now() < deadline);
  await written;
});

test("a jump of the wall clock empties the near cache", async (t) => {
  const client = open(t, address, { nearCache });
  await untilNear(client, "key");
  const now = Date.now.bind(Date);
  t.mock.method(Date, "now", () => now() + 60_000);
  assert.equal((await client.get("key")).isNear, false);
  await untilNear(client, "key");
});
