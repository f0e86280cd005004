/** The cache's operations. */

import * as convert from "./convert";
import type { HoldfastError } from "./errors";
import type { Replica__Output } from "./generated/holdfast/v1/Replica";
import * as json from "./json";
import type { Loads } from "./load";
import { Caller } from "./load/caller";
import { encoded, LoadResult } from "./load/result";
import { describeUnknown, NAMES, NO_OPTIONS, refuseUnknown } from "./options";
import type { ReadPlan, Reads } from "./reads";
import { cache } from "./schema";
import { parseToken, SessionToken } from "./token";
import type { Method, Transport } from "./transport";
import type * as types from "./types";
import { Watcher } from "./watch";
import type { ReadResponse } from "./wire/reads";

/** A view of the cache that reads its own writes and never goes back in time, on any node. */
export class Session {
  readonly #transport: Transport;
  readonly #reads: Reads;
  readonly #loads: Loads;
  readonly #token = new SessionToken();

  /** @internal */
  constructor(transport: Transport, reads: Reads, loads: Loads) {
    this.#transport = transport;
    this.#reads = reads;
    this.#loads = loads;
  }

  /** Everything that this session has seen, as text that fits a header or a cookie. */
  get sessionToken(): string {
    return this.#token.bytes.toString("base64url");
  }

  /** Makes later reads see at least what another session's token records. */
  observe(sessionToken: string): void {
    this.#token.merge(parseToken(sessionToken));
  }

  /** Reads a key. A miss is a result without a value, not an error. */
  async get(key: types.Bytes, options: types.GetOptions = NO_OPTIONS): Promise<types.ReadEntry & types.Result> {
    this.#warnUnknown("get", options, NAMES.get);
    const name = convert.keyName(key);
    const plan = this.#plan(options, convert.getFields(options));
    let near = plan.fields ? undefined : this.#reads.getNear(this.#token, name);
    if (near instanceof Promise) near = await near;
    const response = near ?? (await this.#reads.getRemote(this.#token, name, plan));
    return withResult(response.entry, response);
  }

  /** Reads a key, and parses its value as JSON. */
  async getJson<T = unknown>(
    key: types.Bytes,
    options: types.GetOptions = NO_OPTIONS,
  ): Promise<types.JsonEntry<T> & types.Result> {
    refuseUnknown("getJson", options, NAMES.get);
    const entry = await this.get(key, options);
    return { ...entry, value: entry.value && json.parse<T>(key, entry.value) };
  }

  /** Reads up to 1,000 keys. Each has its own entry or error, in order; together they are not a snapshot. */
  async batchGet(
    keys: readonly types.Bytes[],
    options: types.ReadOptions = NO_OPTIONS,
  ): Promise<{ entries: (types.ReadEntry | HoldfastError)[] } & types.Result> {
    this.#warnUnknown("batchGet", options, NAMES.read);
    convert.check(convert.isArray(keys), "keys", "an array", keys);
    const names = keys.map(convert.keyName);
    const response = await this.#reads.batchGet(this.#token, names, this.#plan(options, convert.batchFields(options)));
    return withResult({ entries: response.entries }, response);
  }

  /** Replaces a key's value, lifetime and tags. */
  async set(
    key: types.Bytes,
    value: types.Bytes,
    options: types.SetOptions = NO_OPTIONS,
  ): Promise<{ version: number } & types.Result> {
    this.#warnUnknown("set", options, NAMES.set);
    const request = {
      key: convert.bytes("key", key),
      value: convert.bytes("value", value),
      ...convert.valueFields(options),
      ifVersion: convert.version("ifVersion", options.ifVersion),
      ifAbsent: options.ifAbsent,
    };
    const response = await this.#write(cache.Set, request, options);
    return { version: Number(response.version), ...this.#result(response) };
  }

  /** Like `set`, for a value that `JSON.stringify` can serialize. */
  async setJson<T>(
    key: types.Bytes,
    value: T,
    options: types.SetOptions = NO_OPTIONS,
  ): Promise<{ version: number } & types.Result> {
    refuseUnknown("setJson", options, NAMES.set);
    return this.set(key, json.serialize(key, value), json.withContentType(options));
  }

  /** Removes entries. `existed` tells whether a single key had a value. */
  async delete(
    target: types.Target,
    options: types.CallOptions = NO_OPTIONS,
  ): Promise<{ existed: boolean } & types.Result> {
    this.#warnUnknown("delete", options, NAMES.call);
    const response = await this.#write(cache.Delete, convert.target(target), options);
    return { existed: response.existed, ...this.#result(response) };
  }

  /** Makes entries stale. They remain the fallback for a failed refresh, and are served within an explicit stale window. */
  async invalidate(
    target: types.Target,
    options: types.CallOptions = NO_OPTIONS,
  ): Promise<{ existed: boolean } & types.Result> {
    this.#warnUnknown("invalidate", options, NAMES.call);
    const response = await this.#write(cache.Invalidate, convert.target(target), options);
    return { existed: response.existed, ...this.#result(response) };
  }

  /**
   * Returns the key's value and its state. If it is missing, one caller in the cluster runs `loader` while the others
   * wait. One caller refreshes a value that is due or stale, and the others get it meanwhile.
   * While the cluster is unavailable, the callers of this client share one load.
   */
  async load(
    key: types.Bytes,
    loader: types.ResultLoader<types.Bytes>,
    options: types.LoadOptions = NO_OPTIONS,
  ): Promise<types.Loaded> {
    refuseUnknown("load", options, NAMES.load);
    checkLoader(loader);
    const encode = (value: types.Bytes) => convert.bytes("a loader's value, plain or in found(value, options),", value);
    return this.#load(key, async (signal) => encoded(await loader(signal), encode), options, true);
  }

  /** Like `load`, for a JSON value. Each caller gets its own parsed copy, which is not checked against `T`. */
  async loadJson<T>(
    key: types.Bytes,
    loader: types.ResultLoader<T>,
    options: types.LoadOptions = NO_OPTIONS,
  ): Promise<types.Loaded<T>> {
    refuseUnknown("loadJson", options, NAMES.load);
    checkLoader(loader);
    const load = async (signal: AbortSignal) => encoded(await loader(signal), (value) => json.serialize(key, value));
    const entry = await this.#load(key, load, json.withContentType(options), true);
    return entry.value ? { ...entry, value: json.parse<T>(key, entry.value) } : entry;
  }

  /** Like `load`, but returns only the value, which may be stale. A stored "not found" counts as a missing value. */
  async getOrLoad(key: types.Bytes, load: types.Loader, options: types.LoadOptions = NO_OPTIONS): Promise<Buffer> {
    this.#warnUnknown("getOrLoad", options, NAMES.load);
    checkLoader(load);
    const run = async (signal: AbortSignal) => new LoadResult(convert.bytes("the loader's result", await load(signal)));
    return (await this.#load(key, run, options, false)).value!;
  }

  /** Follows changes, in order and without gaps or duplicates, also across a node's loss. Resolves once it has begun. */
  async watch(target: types.Target, options: types.WatchOptions = NO_OPTIONS): Promise<types.Watch> {
    this.#warnUnknown("watch", options, NAMES.watch);
    return new Watcher(this.#transport, this.#token, target, options).start();
  }

  /** Programs pass unknown options to these calls, which are documented to accept them. */
  #warnUnknown(call: string, options: object, valid: ReadonlySet<string>): void {
    const message = describeUnknown(call, options, valid);
    if (message) this.#transport.warnOnce(message);
  }

  #load(key: types.Bytes, load: Caller["load"], options: types.LoadOptions, acceptsNotFound: boolean) {
    return this.#loads.run(new Caller(this.#transport, this.#reads, this.#token, key, load, options, acceptsNotFound));
  }

  /** Also makes the checks that a near hit would otherwise skip. */
  #plan({ consistency = "session", signal, timeoutMs }: types.ReadOptions, fields: Buffer | undefined): ReadPlan {
    this.#transport.closing.throwIfAborted();
    if (timeoutMs != null) convert.timeout(timeoutMs);
    signal?.throwIfAborted();
    const sendsToken = consistency === "session";
    return {
      need: sendsToken || consistency === "local" ? "local" : "leader",
      signal,
      timeoutMs,
      failFast: false,
      survivesRestore: false,
      fields,
      sendsToken,
    };
  }

  #write<Q extends object, R>(method: Method<Q, R>, request: NoInfer<Q>, options: types.CallOptions): Promise<R> {
    this.#transport.closing.throwIfAborted();
    this.#reads.forget(request);
    this.#loads.closeFlights(request);
    return this.#transport.write(method, request, options);
  }

  #result(response: { replica: Replica__Output | null; token: Buffer }): types.Result {
    this.#token.merge(response.token);
    return { replica: convert.replica(response.replica), sessionToken: response.token.toString("base64url") };
  }
}

/** Adds the fields in place, because a copy would cost more than a near hit. */
function withResult<T extends object>(target: T, { replica, token }: ReadResponse): T & types.Result {
  const result = target as T & types.Result;
  result.replica = { nodeId: replica.nodeId, region: replica.region, lagMs: replica.lagMs, stale: replica.stale };
  result.sessionToken = token.text;
  return result;
}

function checkLoader(loader: unknown): void {
  convert.check(typeof loader === "function", "the loader", "a function", loader);
}
