/** The options and results of the public API. */

import type { LoadResult } from "./load/result";

/** A key or a value. Strings are encoded as UTF-8. */
export type Bytes = string | Uint8Array;

/** One key, or all entries with a tag, under a prefix or in the cache. */
export type Target = Bytes | { tag: string } | { prefix: Bytes } | { all: true };

export interface ClientOptions {
  /** Reads from the members of this region while they respond. Turns on `discover`. */
  region?: string | undefined;
  /** Prefers this zone within `region`. */
  zone?: string | undefined;
  /** Learns the other members from the endpoints, and falls back to them. */
  discover?: boolean | undefined;
  /** The bearer token. */
  token?: string | undefined;
  /** Encrypts all connections. `true` trusts Node's default authorities. */
  tls?: boolean | TlsOptions | undefined;
  /** The time limit of each call, including its retries. Defaults to 5,000. A write gets at most 5 minutes. */
  timeoutMs?: number | undefined;
  /** Keeps the results of reads in this process, and serves them while a node proves them current. Off by default. */
  nearCache?: boolean | NearCacheOptions | undefined;
  /** Receives unknown options, and the failures that no call reports. Defaults to a process warning. */
  onWarning?: ((warning: Error) => void) | undefined;
}

export interface NearCacheOptions {
  /** The memory for keys, values and their bookkeeping. Defaults to 64 MiB. */
  maxBytes?: number | undefined;
  /** A near result reflects every write that is older than this. Defaults to 2,000. */
  maxStalenessMs?: number | undefined;
}

/** Certificates and keys are PEM contents, not paths. */
export interface TlsOptions {
  ca?: string | Buffer | undefined;
  cert?: string | Buffer | undefined;
  key?: string | Buffer | undefined;
  /** The name in the nodes' certificates, if it differs from their addresses. */
  serverName?: string | undefined;
}

export interface CallOptions {
  /** Rejects the call with the signal's reason. An aborted write may still take effect. */
  signal?: AbortSignal | undefined;
  /** Overrides the client's `timeoutMs`. */
  timeoutMs?: number | undefined;
}

export type Consistency = "session" | "local" | "linearizable" | { maxStalenessMs: number };

export interface ReadOptions extends CallOptions {
  /** Defaults to `session`, which sees everything that the session has written or read. */
  consistency?: Consistency | undefined;
  /** Whether a node that cannot meet `consistency` in time fails, or responds with `replica.stale`. */
  onBehind?: "error" | "serve" | undefined;
}

export interface GetOptions extends ReadOptions {
  /** Refetches an older value, and never serves it. */
  maxAgeMs?: number | undefined;
  /** Always calls the key's upstream. */
  noCache?: boolean | undefined;
  /** Never calls the key's upstream. */
  onlyIfCached?: boolean | undefined;
  /** Omits the value if it still has this version. */
  ifVersionNot?: number | undefined;
  /** Whether a miss waits for the upstream. Defaults to the key's policy. */
  fetchOnMiss?: boolean | undefined;
}

export interface ValueOptions {
  /** The time until the value goes stale. */
  ttlMs?: number | undefined;
  /** How long a stale value is served while it is refreshed. May be `Infinity`. */
  staleWhileRevalidateMs?: number | undefined;
  /** How long a stale value is served if its refresh fails. May be `Infinity`. */
  staleIfErrorMs?: number | undefined;
  tags?: readonly string[] | undefined;
  contentType?: string | undefined;
}

export interface SetOptions extends ValueOptions, CallOptions {
  /** Fails with `VERSION_CONFLICT` unless the key has this version. */
  ifVersion?: number | undefined;
  /** Fails with `VERSION_CONFLICT` if the key has a value. */
  ifAbsent?: boolean | undefined;
}

/**
 * Computes a value, in its caller's async context. The signal aborts when the result is no longer needed, or the client
 * closes. The call settles only after its loader has, unless `foreground` is false.
 */
export type Loader = (signal: AbortSignal) => Bytes | Promise<Bytes>;

/** A `Loader` that may also return `found(value, options)` or `notFound(options)`. */
export type ResultLoader<T> = (signal: AbortSignal) => T | LoadResult<T> | PromiseLike<T | LoadResult<T>>;

export interface ResultOptions {
  /** Replaces the call's `ttlMs`. With zero or less, the callers get the result and the cache is left without a value. */
  ttlMs?: number | undefined;
  /** Adds to the call's `tags`. */
  tags?: readonly string[] | undefined;
}

/** The result of `load` or `loadJson`. The state `negative` means "not found". */
export type Loaded<T = Buffer> = Verification &
  (
    | { value: T; state: "fresh" | "stale" | "stale_on_error"; ageMs: number }
    | { value: undefined; state: "negative"; ageMs: number }
  );

/**
 * Unset lifetimes come from the policy. Its stale windows default to 10 seconds, and 30 days if the loader fails. The
 * 10 seconds apply neither after an invalidation, nor to a TTL that the loader returns.
 */
export interface LoadOptions extends ValueOptions, CallOptions {
  /** How long the loader may take before another caller takes over. Defaults to 1 minute, and is at most 5. */
  leaseTimeoutMs?: number | undefined;
  /**
   * By default, the loader ends before its call. The call waits for the refresh of a due or stale value, and returns the
   * old one if that fails or another caller is loading. If false, the refresh runs in the background.
   *
   * A loader that takes over from a slow, aborted one goes on while other callers wait, and its own call then rejects
   * late. If true, an abort always reaches the loader at once.
   */
  foreground?: boolean | undefined;
  /** Limits each request, and the wait for another caller's load. Without it, that wait has no limit of its own. */
  timeoutMs?: number | undefined;
}

export interface WatchOptions extends CallOptions {
  /** Starts after this session token, from a watch or any result, instead of now. */
  after?: string | undefined;
  /** Starts with the stored entries, and sends them again if the watch loses its position. */
  firstState?: boolean | undefined;
  /** Includes new values in the events. */
  withValues?: boolean | undefined;
}

export interface Entry {
  /** Undefined for a miss. */
  value: Buffer | undefined;
  state: "fresh" | "stale" | "stale_on_error" | "negative" | "placeholder" | "miss";
  /** The revision at which the value was written, or 0 for a miss. */
  version: number;
  /** The time since the value was fetched or set. */
  ageMs: number;
  /** The time until the value goes stale: negative once it has, and undefined if it never will. */
  ttlMs: number | undefined;
  /** The time until the value is no longer served. */
  expiresInMs: number | undefined;
  refreshDue: boolean;
  refreshing: boolean;
  /** False for a fetched value that could not be stored. */
  stored: boolean;
  contentType: string;
  /** Why the last fetch or load failed, with the upstream's status and the number of consecutive failures. */
  lastError: { class: string; status: number; count: number } | undefined;
}

/** Where a result came from, and how recently it was proven current. */
export interface Verification {
  /** The result reflects every write that is older than this. Undefined without a proof, and for a loader's result. */
  verifiedWithinMs: number | undefined;
  /** Whether the near cache served the result. */
  isNear: boolean;
}

/** The result for one key of `get` or `batchGet`. */
export interface ReadEntry extends Entry, Verification {}

export interface JsonEntry<T> extends Omit<ReadEntry, "value"> {
  /** Undefined for a miss. It is parsed, but not checked against `T`. */
  value: T | undefined;
}

/** The node that served a call. */
export interface Replica {
  nodeId: string;
  region: string;
  /** The response reflects every write that is older than this. Undefined if the node cannot tell. */
  lagMs: number | undefined;
  /** Whether the node responded although it was behind the requested consistency. */
  stale: boolean;
}

export interface Result {
  replica: Replica;
  /** The session token of this response. */
  sessionToken: string;
}

export interface WatchEvent {
  cause: "stored" | "set" | "touch" | "delete" | "invalidate" | "refresh" | "sweep" | "evict" | "barrier";
  /** A `barrier` has a tag or a prefix in place of a key. With neither, any entry may be affected. */
  key: Buffer | undefined;
  tag: string | undefined;
  prefix: Buffer | undefined;
  /** Orders the changes of a key. */
  revision: number;
  removed: boolean;
  /** Undefined for removals and barriers. */
  entry: Entry | undefined;
  tags: string[];
}

export interface WatchUpdate {
  events: WatchEvent[];
  /** Whether a first state starts here, which replaces everything that the watch has reported before. */
  reset: boolean;
  /** The position after these events. Undefined until the first state is complete. */
  sessionToken: string | undefined;
}

/** A stream of changes for one consumer. It ends when a loop over it is left, or by `close`. */
export interface Watch extends AsyncIterable<WatchUpdate> {
  /** The position from which another watch can continue. It also advances while nothing changes. */
  readonly sessionToken: string | undefined;
  close(): void;
}
