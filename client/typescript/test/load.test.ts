/** What is particular to this library's get-or-load. tests/loading has the contract that all libraries share. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Worker } from "node:worker_threads";
import { promisify } from "node:util";
import { found, notFound, v1, type Client, type LoadOptions } from "../src";
import { deferred, freeAddress, open, startCluster, until } from "./harness";

let address: string;
let admin: string;

const background = { foreground: false };

before(async () => {
  ({ address, admin } = (await startCluster(["a"], { policy_defaults: { error_ttl: "10min" } }))[0]!);
});

async function abandonedLeases(): Promise<number> {
  const metrics = await (await fetch(`http://${admin}/metrics`)).text();
  return Number(/^holdfast_leases_total\{.*"abandoned".*\} (\S+)$/m.exec(metrics)?.[1] ?? 0);
}

/** Returns once the client's earlier calls have read their keys, which takes one round trip. */
async function joined(client: Client): Promise<void> {
  for (let count = 0; count < 3; count++) await client.get("absent", { consistency: "linearizable" });
}

/** Starts a call that the test can abort, and whose loader ignores its signal, outlives it and ends with `finish`. */
function start(client: Client, key: string, options: LoadOptions = {}) {
  const [controller, started, finish] = [new AbortController(), deferred<AbortSignal>(), deferred<string | Error>()];
  const loader = async (signal: AbortSignal) => {
    started.resolve(signal);
    const result = await finish.promise;
    if (result instanceof Error) throw result;
    return result;
  };
  const result = client
    .getOrLoad(key, loader, { ...background, ...options, signal: controller.signal })
    .then(String, String);
  return { result, started: started.promise, finish: finish.resolve, abort: () => controller.abort("aborted") };
}

async function storeStale(client: Client, key: string): Promise<void> {
  await client.set(key, "old", { ttlMs: 600_000, staleWhileRevalidateMs: 600_000 });
  await client.invalidate(key);
}

test("close aborts the loader, releases its lease and ends the worker", async (t) => {
  const [holder, other, started] = [open(t, address), open(t, address), deferred<AbortSignal>()];
  const abandoned = await abandonedLeases();
  const spawned = once(process, "worker") as Promise<[Worker]>;
  const hang = (signal: AbortSignal) => (started.resolve(signal), deferred<string>().promise);
  const ended = [1, 2].map(() => assert.rejects(holder.load("close", hang, background), { reason: "CLOSED" }));
  const [signal, [worker]] = await Promise.all([started.promise, spawned]);
  await Promise.all([holder.close(), ...ended]);
  assert(signal.aborted);
  await until("the lease is abandoned", async () => (await abandonedLeases()) > abandoned);
  assert.equal(String(await other.getOrLoad("close", () => "next")), "next");
  await until("the worker has ended", () => worker.threadId === -1);
});

test("a call's timeout limits its wait for another's load, but not its own loader", async (t) => {
  const [client, other] = [open(t, address), open(t, address)];
  const [started, finish] = [deferred(), deferred<string>()];
  const first = client.getOrLoad("held", () => (started.resolve(), finish.promise), { timeoutMs: 2000 });
  await started.promise;
  const wait = (waiter: Client) =>
    assert.rejects(
      waiter.load("held", () => "early", { timeoutMs: 3000 }),
      { reason: "DEADLINE" },
    );
  await Promise.all([wait(client), wait(other)]);
  finish.resolve("late");
  assert.equal(String(await first), "late");
});

test("a loader that fails with its own caller's signal leaves the load to the others", async (t) => {
  const [client, controller, started] = [open(t, address), new AbortController(), deferred()];
  const { signal } = controller;
  const first = client.load("captured", () => (started.resolve(), sleep(600_000, "first", { signal })), { signal });
  await started.promise;
  const second = client.getOrLoad("captured", () => "second");
  await joined(client);
  controller.abort(new RangeError());
  await assert.rejects(first, RangeError);
  assert.equal(String(await second), "second");
});

test("getOrLoad runs its own loader after a shared not-found", async (t) => {
  const [client, started, finish] = [open(t, address), deferred(), deferred()];
  const first = client.load("gone", () => (started.resolve(), finish.promise.then(() => notFound())));
  await started.promise;
  const second = client.getOrLoad("gone", () => "own");
  await joined(client);
  finish.resolve();
  assert.deepEqual([(await first).state, String(await second)], ["negative", "own"]);
});

test("a loader has its caller's async context, also in a background refresh", async (t) => {
  const [client, storage] = [open(t, address), new AsyncLocalStorage<string>()];
  const options = { ...background, ttlMs: 600_000, staleWhileRevalidateMs: 600_000 };
  const load = () => client.getOrLoad("context", () => storage.getStore()!, options);
  assert.equal(String(await storage.run("first", load)), "first");
  await client.invalidate("context");
  assert.equal(String(await storage.run("second", load)), "first");
  await until("the refresh is stored", async () => String((await client.get("context")).value) === "second");
});

test("an additional loader has its own caller's async context and options", async (t) => {
  const [client, storage] = [open(t, address), new AsyncLocalStorage<string>()];
  const first = storage.run("first", () => start(client, "additional", { contentType: "text/first" }));
  await first.started;
  const load = () => client.getOrLoad("additional", () => storage.getStore()!, { contentType: "text/second" });
  const second = storage.run("second", load);
  await joined(client);
  storage.run("first", first.abort);
  assert.equal(String(await second), "second");
  assert.equal((await client.get("additional")).contentType, "text/second");
});

test("callers that share an aborted signal start no additional loader", async (t) => {
  const [client, controller] = [open(t, address), new AbortController()];
  const loader = t.mock.fn(() => deferred<string>().promise);
  const options = { ...background, signal: controller.signal };
  const calls = [1, 2, 3].map(() => assert.rejects(client.load("signal", loader, options)));
  await until("a loader runs", () => loader.mock.callCount());
  await joined(client);
  controller.abort();
  await Promise.all([...calls, joined(client)]);
  assert.equal(loader.mock.callCount(), 1);
});

test("a caller that aborts while another client loads leaves no loader behind", async (t) => {
  const [client, loader] = [open(t, address), t.mock.fn(() => "left")];
  const [holder, controller] = [start(open(t, address), "polled"), new AbortController()];
  await holder.started;
  const left = assert.rejects(client.load("polled", loader, { signal: controller.signal }));
  await joined(client);
  const waiter = client.getOrLoad("polled", () => "waiter");
  await joined(client);
  controller.abort();
  await left;
  holder.abort();
  assert.deepEqual([String(await waiter), loader.mock.callCount()], ["waiter", 0]);
});

test("a caller keeps its own loader if the earlier value was invalidated before it came", async (t) => {
  const [client, other] = [open(t, address), open(t, address)];
  const first = start(client, "overtaken");
  await first.started;
  await other.invalidate("overtaken");
  const second = start(client, "overtaken");
  await joined(client);
  first.abort();
  const signal = await second.started;
  first.finish("old");
  await until("the first value is stored", async () => (await client.get("overtaken")).value);
  await joined(client);
  assert(!signal.aborted);
  second.finish("new");
  assert.equal(await second.result, "new");
});

test("a background refresh that fails leaves the load to a waiter", async (t) => {
  const client = open(t, address);
  await client.set("expiring", "old", { ttlMs: 1, staleWhileRevalidateMs: 3000, staleIfErrorMs: 0 });
  await until("the value is stale", async () => (await client.get("expiring")).state !== "fresh");
  const refresh = start(client, "expiring");
  await refresh.started;
  await until("the value has expired", async () => !(await client.get("expiring")).value);
  const waiter = client.getOrLoad("expiring", () => "own");
  await joined(client);
  // On a stalled machine the value expires before the first call, which then must leave too.
  refresh.abort();
  refresh.finish(new Error("the transaction has ended"));
  assert.equal(String(await waiter), "own");
});

test("a write of any session or stub closes the flights that it concerns", async (t) => {
  const client = open(t, await freeAddress());
  const [transactions, cache] = [client.stub(v1.TxnService), client.stub(v1.CacheService)];
  const writes: ((key: Buffer) => Promise<unknown>)[] = [
    (key) => client.session().setJson(key, 1, { timeoutMs: 100 }),
    (key) => client.delete({ prefix: key }, { timeoutMs: 100 }),
    (key) => promisify(transactions.incr.bind(transactions))({ key }),
    (key) => promisify(transactions.txn.bind(transactions))({ otherwise: [{ delete: { key } }] }),
    (prefix) => promisify(cache.invalidate.bind(cache))({ prefix }),
  ];
  const unrelated = start(client, "unrelated");
  await unrelated.started;
  for (const [index, write] of writes.entries()) {
    const key = `closed/${index}`;
    await start(client, key).started;
    await assert.rejects(write(Buffer.from(key)));
    assert.equal(String(await client.getOrLoad(key, () => "new", { timeoutMs: 10_000 })), "new");
  }
  await assert.rejects(
    client.getOrLoad("unrelated", () => "own", { timeoutMs: 500 }),
    { reason: "DEADLINE" },
  );
});

test("a stale result makes every enclosing loader's result stale, across clients", async (t) => {
  const [client, other] = [open(t, address), open(t, address)];
  await storeStale(client, "price");
  const price = () => other.getOrLoad("price", () => Promise.reject(new Error("down")));
  const section = () => client.load("section", () => price().then(() => notFound({ ttlMs: 600_000 })));
  const page = await other.load("page", () => section().then(({ state }) => state), { ttlMs: 600_000 });
  assert.deepEqual([String(page.value), page.state], ["negative", "stale"]);
  assert.equal((await client.get("section")).state, "miss");
  await until("the page is stale", async () => (await client.get("page")).state === "stale");
});

test("a loader does not wait for its own key on another client", async (t) => {
  const [client, other] = [open(t, address), open(t, address)];
  const inner = () => other.getOrLoad("layers", () => "inner", { timeoutMs: 10_000 });
  assert.equal(String(await client.getOrLoad("layers", inner)), "inner");
});

test("a loader fills the same key in another cluster", async (t) => {
  const [near, far] = [open(t, address), open(t, (await startCluster(["a"]))[0]!.address)];
  await near.getOrLoad("tiers", () => far.getOrLoad("tiers", () => "origin"));
  assert.equal(String(await far.getOrLoad("tiers", () => "again")), "origin");
});

test("work that a loader leaves behind is no longer within it", async (t) => {
  const [client, resume] = [open(t, address), deferred()];
  await storeStale(client, "later");
  await start(client, "later/running").started;
  let later!: Promise<Buffer>;
  const load = () => client.getOrLoad("later", () => "new", background);
  await client.load("earlier", () => ((later = resume.promise.then(load)), ""));
  resume.resolve();
  assert.equal(String(await later), "old");
});

test("an aborted inner call waits for its loader only within a foreground call", async (t) => {
  const client = open(t, address);
  for (const foreground of [false, true]) {
    const loader = async () => {
      const inner = start(client, `inner/${foreground}`);
      await inner.started;
      inner.abort();
      const first = await Promise.race([inner.result, joined(client).then(() => "waits")]);
      inner.finish("late");
      return first;
    };
    const outer = await client.getOrLoad(`outer/${foreground}`, loader, { foreground });
    assert.equal(String(outer), foreground ? "waits" : "aborted");
  }
});

test("a result whose tag is not valid Unicode does not leave the old value", async (t) => {
  const client = open(t, address);
  await storeStale(client, "surrogate");
  const loaded = await client.load("surrogate", () => found("new", { tags: ["\ud800"] }), { foreground: true });
  assert.equal(String(loaded.value), "new");
  assert.notEqual(String((await client.get("surrogate")).value), "old");
});

test("JSON values round-trip, also those that resemble a loader's result", async (t) => {
  const client = open(t, address);
  for (const [index, value] of [null, 0, "", false, ["é"], { value: 1, ttlMs: 0 }, { notFound: true }].entries()) {
    await client.setJson(`set/${index}`, value);
    assert.deepEqual((await client.loadJson(`plain/${index}`, () => value)).value, value);
    assert.deepEqual((await client.loadJson(`found/${index}`, () => found(value, { ttlMs: 600_000 }))).value, value);
    for (const key of ["set", "plain", "found"]) {
      const entry = await client.getJson(`${key}/${index}`);
      assert.deepEqual([entry.value, entry.state, entry.contentType], [value, "fresh", "application/json"]);
    }
  }
  assert.equal((await client.getJson("absent")).value, undefined);
});

test("each JSON caller gets its own copy", async (t) => {
  const [client, original] = [open(t, address), { list: [1] }];
  const entries = await Promise.all([1, 2].map(() => client.loadJson("copies", () => sleep(100, original))));
  entries[0]!.value!.list.push(2);
  assert.deepEqual([entries[1]!.value, original], [{ list: [1] }, { list: [1] }]);
});

test("a value that does not parse or serialize names its key", async (t) => {
  const client = open(t, address);
  for (const value of ["confidential", Buffer.from([0x22, 0xff, 0x22])]) {
    await client.set("text", value);
    const refused = { name: "SyntaxError", message: /^the \d+ bytes of key "text" are not JSON/ };
    await assert.rejects(client.getJson("text"), refused);
    await assert.rejects(
      client.loadJson("text", () => 1),
      refused,
    );
  }
  for (const [index, value] of [undefined, 1n, { nested: notFound() }].entries()) {
    const refused = { name: "TypeError", message: /key "bad\/\d" cannot be serialized/ };
    await assert.rejects(client.setJson(`bad/${index}`, value), refused);
    await assert.rejects(
      client.loadJson(`bad/${index}`, () => value),
      refused,
    );
  }
  await assert.rejects(
    client.load("object", () => ({ value: "1" }) as never),
    { name: "TypeError", message: /found\(/ },
  );
});

test("the new calls refuse an unknown option, and name the valid ones", async (t) => {
  const [client, options] = [open(t, address), { ttl: 1000 } as never];
  const calls = [
    () => client.load("option", () => "", options),
    () => client.loadJson("option", () => "", options),
    () => client.getJson("option", options),
    () => client.setJson("option", "", options),
    () => client.load("option/found", () => found("", options)),
    () => client.load("option/none", () => notFound(options)),
  ];
  for (const call of calls) await assert.rejects(call, { name: "TypeError", message: /no option "ttl"; .*Ms/ });
});

test("the released calls warn once about an unknown option, whatever else has warned", async (t) => {
  const emitWarning = t.mock.method(process, "emitWarning", () => {});
  const options = { ttl: 1000 } as never;
  const client = open(t, address, { onWarning: undefined, timeout: 1 } as never);
  await client.getOrLoad("fenced", () => client.delete("fenced").then(() => "late"));
  for (const session of [client, client.session()]) {
    await session.set("warned", "1", options);
    await session.get("warned", options);
    await session.batchGet(["warned"], options);
    await session.getOrLoad("warned", () => "", options);
    await session.invalidate("warned", options);
    await session.delete("warned", options);
    (await session.watch("warned", options)).close();
  }
  const calls = ["set", "get", "batchGet", "getOrLoad", "invalidate", "delete", "watch"];
  assert.deepEqual(
    emitWarning.mock.calls.map((call) => (call.arguments[0] as Error).message.split(/[;:]/)[0]),
    [
      'Client has no option "timeout"',
      "a loaded value was not stored",
      ...calls.map((call) => `${call} has no option "ttl"`),
    ],
  );
});
