/** What is particular to this library's get-or-load. tests/loading has the contract that all libraries share. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Worker } from "node:worker_threads";
import { found, notFound, type Client } from "../src";
import { deferred, open, startCluster, until } from "./harness";

let address: string;
let admin: string;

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

test("close aborts the loader, releases its lease and ends the worker", async (t) => {
  const [holder, other, started] = [open(t, address), open(t, address), deferred<AbortSignal>()];
  const abandoned = await abandonedLeases();
  const spawned = once(process, "worker") as Promise<[Worker]>;
  const hang = (signal: AbortSignal) => (started.resolve(signal), deferred<string>().promise);
  const ended = [1, 2].map(() => assert.rejects(holder.load("close", hang), { reason: "CLOSED" }));
  const [signal, [worker]] = await Promise.all([started.promise, spawned]);
  await Promise.all([holder.close(), ...ended]);
  assert(signal.aborted);
  await until("the lease is abandoned", async () => (await abandonedLeases()) > abandoned);
  assert.equal(String(await other.getOrLoad("close", () => "next")), "next");
  await until("the worker has ended", () => worker.threadId === -1);
});

test("a call's timeout limits its wait for another's load, but not its own loader", async (t) => {
  const [client, other] = [open(t, address), open(t, address)];
  const wait = (waiter: Client) =>
    assert.rejects(
      waiter.load("held", () => "early", { timeoutMs: 3000 }),
      { reason: "DEADLINE" },
    );
  const load = () => Promise.all([wait(client), wait(other)]).then(() => "late");
  assert.equal(String(await client.getOrLoad("held", load, { timeoutMs: 2000 })), "late");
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
  const load = () => client.getOrLoad("context", () => storage.getStore()!, { ttlMs: 600_000 });
  assert.equal(String(await storage.run("first", load)), "first");
  await client.invalidate("context");
  assert.equal(String(await storage.run("second", load)), "first");
  await until("the refresh is stored", async () => String((await client.get("context")).value) === "second");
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
