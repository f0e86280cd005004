// Drives the TypeScript library's reads and get-or-load, as `driver.py` describes. Arguments: the endpoints.
/* global AbortController, AbortSignal, gc */
import { Buffer } from "node:buffer";
import console from "node:console";
import process from "node:process";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, found, HoldfastError, notFound } from "holdfast-client";

/** @typedef {Record<string, any>} Command */

class LoaderError extends Error {}

/** @type {FinalizationRegistry<number>} */
const errors = new FinalizationRegistry((id) => emit("freed", id));
/** @type {Map<string, Client>} */
const clients = new Map();
/** @type {Map<number, AbortController>} */
const cancellers = new Map();
/** @type {Map<number, (finish: Command) => void>} */
const finishers = new Map();

/** @type {(event: string, id: number, fields?: object) => void} */
const emit = (event, id, fields) => console.log(JSON.stringify({ event, id, ...fields }));

/** @typedef {{ state: string, value: Buffer | undefined, isNear?: boolean, verifiedWithinMs?: number }} Entry */

/**
 * Makes a call and reports its result, which it also returns or throws.
 * @type {(client: Client, command: Command) => Promise<Entry>}
 */
async function report(client, command) {
  try {
    const entry = await call(client, command);
    const copy = entry.value && Buffer.from(entry.value);
    emit("result", command.id, consume(entry));
    return { state: entry.state, value: copy };
  } catch (error) {
    emit("result", command.id, describe(/** @type {Error} */ (error)));
    throw error;
  }
}

/** @type {(client: Client, command: Command) => Promise<Entry>} */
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
    foreground: command.foreground,
    signal: command.deadline_ms ? AbortSignal.timeout(command.deadline_ms) : canceller.signal,
  };
  /** @param {AbortSignal} signal */
  const loader = async (signal) => {
    emit("loading", id);
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, command.block_ms ?? 0);
    /** @type {Command | undefined} */
    const finish = await new Promise((resolve) => {
      finishers.set(id, resolve);
      signal.addEventListener("abort", () => resolve(undefined));
    });
    if (!finish) {
      await sleep(command.linger_ms ?? 0);
      emit("aborted", id);
      throw signal.reason;
    }
    if (finish.error) {
      const error = new LoaderError("the loader failed");
      errors.register(error, id);
      throw error;
    }
    const options = { ttlMs: finish.ttl_ms, tags: finish.tags };
    const value = finish.inner ? (await report(client, finish.inner)).value : finish.value.repeat(finish.repeat ?? 1);
    if (command.released) return value;
    return finish.not_found || value === undefined ? notFound(options) : found(value, options);
  };
  return command.released
    ? { state: "fresh", value: await client.getOrLoad(key, loader, options) }
    : await client.load(key, loader, options);
}

/**
 * Returns the fields of a result, and overwrites its bytes.
 * @param {Entry} entry
 */
function consume({ state, value, isNear, verifiedWithinMs }) {
  const text = value?.toString("utf8", 0, 100);
  value?.fill("!");
  const name = state === "negative" ? "not_found" : state;
  return { state: name, value: text, size: value?.length, near: isNear, verified_ms: verifiedWithinMs };
}

/** @type {(client: Client, command: Command) => Promise<object>} */
async function get(client, { key }) {
  return consume(await client.get(key));
}

/** @type {(client: Client, command: Command) => Promise<object>} */
async function batch(client, { keys }) {
  const { entries } = await client.batchGet(keys);
  return { results: entries.map((entry) => (entry instanceof HoldfastError ? describe(entry) : consume(entry))) };
}

/** @param {string} name */
function open(name) {
  const nearCache = name.startsWith("near-small") ? { maxBytes: 65_536 } : name.startsWith("near");
  return new Client(process.argv.slice(2), { nearCache });
}

/** @type {(client: Client, command: Command) => Promise<object>} */
async function write(client, { key, kind }) {
  const options = { timeoutMs: 2000 };
  /** @type {Record<string, () => Promise<unknown>>} */
  const writes = {
    set: () => client.set(key, "written", options),
    delete: () => client.delete(key, options),
    invalidate: () => client.invalidate(key, options),
    tag: () => client.invalidate({ tag: key }, options),
    prefix: () => client.delete({ prefix: key }, options),
  };
  await writes[kind]?.().catch(() => {});
  return { state: "done" };
}

/** @param {Error} error */
function describe(error) {
  const cause = error.cause instanceof LoaderError ? "loader" : undefined;
  if (error instanceof LoaderError) return { error: "loader" };
  if (error instanceof HoldfastError && error.reason === "FAILING") return { error: "failing", cause };
  return { error: { AbortError: "cancelled", TimeoutError: "deadline" }[error.name] ?? String(error), cause };
}

/** @type {Record<string, (client: Client, command: Command) => Promise<object>>} */
const operations = { write, get, batch };

emit("ready", 0);
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  const { op, id } = command;
  if (op === "finish") finishers.get(id)?.(command);
  else if (op === "cancel") cancellers.get(id)?.abort();
  else if (op === "collect") gc?.();
  else {
    const client = clients.get(command.client) ?? open(command.client);
    clients.set(command.client, client);
    if (op === "call") report(client, command).catch(() => {});
    else
      void operations[op]?.(client, command)
        .catch(describe)
        .then((result) => emit("result", id, result));
  }
}
await Promise.all([...clients.values()].map((client) => client.close()));
