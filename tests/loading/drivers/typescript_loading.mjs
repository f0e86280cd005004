// Drives the TypeScript library's get-or-load, as `driver.py` describes. Arguments: the endpoints.
/* global AbortController, AbortSignal */
import console from "node:console";
import { performance } from "node:perf_hooks";
import process from "node:process";
import { createInterface } from "node:readline";
import { Client, found, HoldfastError, notFound } from "holdfast-client";

/** @typedef {Record<string, any>} Command */

const failure = new Error("the loader failed");
/** @type {Map<string, Client>} */
const clients = new Map();
/** @type {Map<number, AbortController>} */
const cancellers = new Map();
/** @type {Map<number, (finish: Command) => void>} */
const finishers = new Map();

/** @type {(event: string, id: number, fields?: object) => void} */
const emit = (event, id, fields) => console.log(JSON.stringify({ event, id, ...fields }));

/** @type {(client: Client, command: Command) => Promise<object>} */
async function call(client, command) {
  const { id, key } = command;
  const canceller = new AbortController();
  cancellers.set(id, canceller);
  const options = {
    ttlMs: command.ttl_ms,
    staleWhileRevalidateMs: command.stale_ms,
    staleIfErrorMs: command.stale_if_error_ms,
    tags: command.tags,
    leaseTimeoutMs: command.lease_timeout_ms,
    signal: command.deadline_ms ? AbortSignal.timeout(command.deadline_ms) : canceller.signal,
  };
  /** @param {AbortSignal} signal */
  const loader = async (signal) => {
    emit("loading", id);
    signal.addEventListener("abort", () => emit("aborted", id));
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, command.block_ms ?? 0);
    /** @type {Command} */
    const finish = await new Promise((resolve) => finishers.set(id, resolve));
    if (finish.error) throw failure;
    const options = { ttlMs: finish.ttl_ms, tags: finish.tags };
    const value = finish.value.repeat(finish.repeat ?? 1);
    if (command.released) return value;
    return finish.not_found ? notFound(options) : found(value, options);
  };
  const { state, value } = command.released
    ? { state: "fresh", value: await client.getOrLoad(key, loader, options) }
    : await client.load(key, loader, options);
  const result = { state: value ? state : "not_found", value: value?.toString("utf8", 0, 100), size: value?.length };
  value?.fill("!");
  return result;
}

/** @type {(client: Client, command: Command) => Promise<object>} */
async function compare(client, { key, rounds }) {
  /** @param {() => Promise<unknown>} run */
  const time = async (run) => {
    const startedAt = performance.now();
    for (let count = 0; count < 1000; count++) await run();
    return (performance.now() - startedAt) / 1000;
  };
  const [get, load] = [/** @type {number[]} */ ([]), /** @type {number[]} */ ([])];
  for (let round = 0; round < rounds; round++) {
    get.push(await time(() => client.get(key)));
    load.push(await time(() => client.load(key, () => Promise.reject(failure))));
  }
  return { get, load };
}

/** @param {Error} error */
function describe(error) {
  const cause = error.cause === failure ? "loader" : undefined;
  if (error === failure) return { error: "loader" };
  if (error instanceof HoldfastError && error.reason === "FAILING") return { error: "failing", cause };
  return { error: { AbortError: "cancelled", TimeoutError: "deadline" }[error.name] ?? String(error), cause };
}

emit("ready", 0);
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  const { op, id } = command;
  if (op === "finish") finishers.get(id)?.(command);
  else if (op === "cancel") cancellers.get(id)?.abort();
  else {
    const client = clients.get(command.client) ?? new Client(process.argv.slice(2));
    clients.set(command.client, client);
    const running = op === "compare" ? compare(client, command) : call(client, command);
    void running.catch(describe).then((result) => emit("result", id, result));
  }
}
await Promise.all([...clients.values()].map((client) => client.close()));
