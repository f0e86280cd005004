/** One get-or-load call. */

import { performance } from "node:perf_hooks";
import * as convert from "../convert";
import type { ReadPlan, Reads } from "../reads";
import type { SessionToken } from "../token";
import type { Options, Transport } from "../transport";
import type { Bytes, Loaded, LoadOptions } from "../types";
import type { ReadResponse } from "../wire/reads";
import { enclosingLoaders, runInScope } from "./nesting";
import type { LoaderEnd } from "./outcome";
import { LoadResult } from "./result";

export class Caller {
  readonly arrivedAt = performance.now();
  /** The key in Latin-1, for use in maps. */
  readonly name: string;
  readonly fields: ReturnType<typeof convert.valueFields>;
  readonly signal: AbortSignal | undefined;
  readonly timeoutMs: number | undefined;
  readonly leaseTimeoutMs: number | undefined;
  /** Whether the loader must end before the call. A call within such a loader inherits that. */
  readonly isForeground: boolean;
  /** Whether an abort always reaches the loader at once. */
  readonly abortsLoader: boolean;
  readonly #enclosing = enclosingLoaders();
  /** The end of `timeoutMs`, once the caller has begun to wait for another's load. */
  waitsUntil: number | undefined;
  /** Set after waiting for a load that predates the client's change of a tag. Its stale value is of no use. */
  followsChange = false;
  /** The stored entry that the call returns if it gets no newer one. */
  fallback: Loaded | undefined;

  constructor(
    private readonly transport: Transport,
    private readonly reads: Reads,
    readonly session: SessionToken,
    key: Bytes,
    readonly load: (signal: AbortSignal) => Promise<LoadResult<Buffer>>,
    options: LoadOptions,
    readonly acceptsNotFound: boolean,
  ) {
    this.name = convert.keyName(key);
    this.fields = convert.valueFields(options);
    this.signal = options.signal;
    this.timeoutMs = options.timeoutMs == null ? undefined : convert.timeout(options.timeoutMs);
    this.leaseTimeoutMs = options.leaseTimeoutMs;
    convert.duration("leaseTimeoutMs", this.leaseTimeoutMs);
    const inherits = this.#enclosing.some((scope) => scope.isRunning && scope.isForeground);
    this.abortsLoader = !!options.foreground || inherits;
    this.isForeground = this.abortsLoader || options.foreground == null;
  }

  get key(): Buffer {
    return Buffer.from(this.name, "latin1");
  }

  /** Whether a due or stale value is only a fallback. An enclosing loader would store it as fresh. */
  get awaitsRefresh(): boolean {
    return this.isForeground || this.#enclosing.some((scope) => scope.isRunning);
  }

  /** Whether the call runs within a loader of its own key. A client without a common endpoint may use another cluster. */
  get isReentrant(): boolean {
    const isShared = (address: string) => this.transport.settings.endpoints.includes(address);
    return this.#enclosing.some(({ isRunning, name, endpoints }) => {
      return isRunning && name === this.name && endpoints.some(isShared);
    });
  }

  /** Never rejects. */
  async runLoader(signal: AbortSignal): Promise<LoaderEnd> {
    const startedAt = performance.now();
    const { name, isForeground } = this;
    const { endpoints } = this.transport.settings;
    const scope = { name, endpoints, isForeground, isRunning: true, usedStale: false };
    try {
      signal.throwIfAborted();
      const loaded = await runInScope(scope, () => this.load(signal));
      const result = scope.usedStale ? staleAtOnce(loaded) : loaded;
      return { caller: this, result, isStale: scope.usedStale, ageMs: Math.round(performance.now() - startedAt) };
    } catch (error) {
      return { caller: this, error };
    }
  }

  /** Returns this caller's copy of an entry, and tells the enclosing loaders if it is stale. */
  accept(entry: Loaded, isStale = false): Loaded {
    if (isStale || entry.state === "stale" || entry.state === "stale_on_error") {
      for (const scope of this.#enclosing) scope.usedStale = true;
    }
    const copy = entry.value ? { ...entry, value: Buffer.from(entry.value) } : { ...entry };
    // A stored entry may have been read as early as the call began.
    if (copy.verifiedWithinMs !== undefined) copy.verifiedWithinMs += Math.ceil(performance.now() - this.arrivedAt);
    return copy;
  }

  /** Sends a Get for the key in the caller's session, with the encoded `fields`. */
  get(fields: Buffer | undefined, { need, signal }: Options): Promise<ReadResponse> {
    const { timeoutMs } = this;
    const plan: ReadPlan = { need, signal, timeoutMs, failFast: true, survivesRestore: true, fields, sendsToken: true };
    return this.reads.getRemote(this.session, this.name, plan);
  }

  /** Returns the response's result, if this caller can use it. A placeholder is not one. */
  entry(response: ReadResponse): Loaded | undefined {
    const { value, state, ageMs, verifiedWithinMs, isNear } = response.entry;
    if (state === "negative" && this.acceptsNotFound)
      return { value: undefined, state, ageMs, verifiedWithinMs, isNear };
    if (!value || state === "placeholder") return undefined;
    const isStale = state === "stale" || state === "stale_on_error";
    return { value, state: isStale ? state : "fresh", ageMs, verifiedWithinMs, isNear };
  }
}

/** "Not found" has no stale state, so it is not stored at all. */
function staleAtOnce({ loadedValue: value, ttlMs, tags }: LoadResult<Buffer>): LoadResult<Buffer> {
  return new LoadResult(value, value ? Math.min(ttlMs ?? 1, 1) : 0, tags, ttlMs !== undefined);
}
