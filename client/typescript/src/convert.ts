/** Checks arguments and converts them to messages, and converts messages to results. */

import { inspect } from "node:util";
import type { Duration } from "./generated/google/protobuf/Duration";
import type { Answer__Output } from "./generated/holdfast/v1/Answer";
import type { FetchOnMiss } from "./generated/holdfast/v1/FetchOnMiss";
import type { LastError__Output } from "./generated/holdfast/v1/LastError";
import type { Replica__Output } from "./generated/holdfast/v1/Replica";
import type { WatchEvent__Output } from "./generated/holdfast/v1/WatchEvent";
import { cache } from "./schema";
import type {
  Bytes,
  CallOptions,
  Entry,
  GetOptions,
  ReadOptions,
  Replica,
  Target,
  ValueOptions,
  WatchEvent,
} from "./types";

/** 10,000 years, which the protocol takes for forever. */
const FOREVER_MS = 315_576_000_000_000;
/** The longest delay of a Node timer. */
const TIMEOUT_MS_MAX = 2 ** 31 - 1;
const NOT_ASCII = /[\u0080-\uffff]/;
const LEVELS = new Map([
  ["session", "CONSISTENCY_SESSION"],
  ["local", "CONSISTENCY_LOCAL"],
  ["linearizable", "CONSISTENCY_LINEARIZABLE"],
] as const);

export function check(isValid: boolean, name: string, expected: string, value: unknown): asserts isValid {
  if (!isValid) throw new TypeError(`${name} must be ${expected}, not ${inspect(value, { maxStringLength: 100 })}`);
}

/** Unlike `Array.isArray`, this does not turn the type of a read-only array into `any[]`. */
export function isArray(value: unknown): boolean {
  return Array.isArray(value);
}

/** Catches a call such as `set(key, value, 60)`, whose last argument would otherwise be ignored. */
export function checkOptions(options: object): void {
  check(typeof options === "object" && options !== null, "options", "an object", options);
  const { signal } = options as CallOptions;
  check(!signal || typeof signal.addEventListener === "function", "signal", "an AbortSignal", signal);
}

/** Returns a copy, so that a later change to the caller's array cannot reach a retry. */
export function bytes(name: string, value: Bytes): Buffer {
  if (typeof value === "string") return Buffer.from(value);
  // The message leaves the value out, because it may be confidential.
  if (!ArrayBuffer.isView(value)) throw new TypeError(`${name} must be a string or a Uint8Array, not ${typeof value}`);
  return Buffer.from(new Uint8Array(value.buffer, value.byteOffset, value.byteLength));
}

/** Returns a key's bytes as Latin-1, which is immutable and can index a map. */
export function keyName(key: Bytes): string {
  return typeof key === "string" && !NOT_ASCII.test(key) ? key : bytes("key", key).toString("latin1");
}

export function duration(name: string, ms: number | undefined): Duration | undefined {
  if (ms === undefined) return undefined;
  check(typeof ms === "number" && ms >= 0, name, "a number of milliseconds, at least 0", ms);
  ms = Math.min(ms, FOREVER_MS);
  return { seconds: Math.floor(ms / 1000), nanos: Math.floor((ms % 1000) * 1e6) };
}

export function timeout(ms: number, name = "timeoutMs"): number {
  check(typeof ms === "number" && ms > 0, name, "a positive number", ms);
  return Math.min(ms, TIMEOUT_MS_MAX);
}

export function version(name: string, value: number | undefined): number | undefined {
  check(value === undefined || (Number.isSafeInteger(value) && value >= 0), name, "an entry's version", value);
  return value;
}

export function target(value: Target): { key: Buffer } | { prefix: Buffer } | { tag: string } | { all: true } {
  if (typeof value === "string" || ArrayBuffer.isView(value)) return { key: bytes("key", value) };
  if (typeof value === "object" && value !== null && Object.keys(value).length === 1) {
    if ("prefix" in value) return { prefix: bytes("prefix", value.prefix) };
    if ("tag" in value && typeof value.tag === "string") return { tag: wellFormed(value.tag) };
    if ("all" in value && value.all === true) return { all: true };
  }
  check(false, "the target", "a key, { tag }, { prefix } or { all: true }", value);
}

/** Encodes the options of a Get, or returns undefined if the node has none to evaluate. */
export function getFields(options: GetOptions): Buffer | undefined {
  const { maxAgeMs, noCache, onlyIfCached, ifVersionNot, fetchOnMiss: waits } = options;
  const isPlain =
    maxAgeMs === undefined && !noCache && !onlyIfCached && ifVersionNot === undefined && waits === undefined;
  if (isPlain && hasDefaultConsistency(options)) return undefined;
  return cache.Get.requestSerialize({
    ...consistencyFields(options),
    maxAge: duration("maxAgeMs", maxAgeMs),
    noCache,
    onlyIfCached,
    ifVersionNot: version("ifVersionNot", ifVersionNot),
    fetchOnMiss: fetchOnMiss(waits),
  });
}

/** Like `getFields`, for a BatchGet. */
export function batchFields(options: ReadOptions): Buffer | undefined {
  return hasDefaultConsistency(options) ? undefined : cache.BatchGet.requestSerialize(consistencyFields(options));
}

function hasDefaultConsistency({ consistency = "session", onBehind }: ReadOptions): boolean {
  return consistency === "session" && onBehind === undefined;
}

function consistencyFields({ consistency = "session", onBehind }: ReadOptions) {
  const maxStaleness = typeof consistency === "object" && duration("maxStalenessMs", consistency.maxStalenessMs);
  const level = maxStaleness ? ("CONSISTENCY_BOUNDED" as const) : LEVELS.get(consistency as "session");
  check(!!level, "consistency", "'session', 'local', 'linearizable' or { maxStalenessMs }", consistency);
  check([undefined, "error", "serve"].includes(onBehind), "onBehind", "'error' or 'serve'", onBehind);
  return {
    consistency: level,
    maxStaleness: maxStaleness || undefined,
    onBehind: onBehind && (onBehind === "serve" ? ("ON_BEHIND_SERVE" as const) : ("ON_BEHIND_ERROR" as const)),
  };
}

export function tags(list: readonly string[] | undefined): string[] {
  if (list === undefined) return [];
  check(isArray(list) && list.every((tag) => typeof tag === "string"), "tags", "an array of strings", list);
  return list.map(wellFormed);
}

/** The encoder turns half of a surrogate pair into invalid UTF-8, for which a node ends the stream of all calls. */
function wellFormed<T>(text: T): T | string {
  return typeof text === "string" ? text.toWellFormed() : text;
}

export function valueFields(options: ValueOptions) {
  return {
    ttl: duration("ttlMs", options.ttlMs),
    staleWhileRevalidate: duration("staleWhileRevalidateMs", options.staleWhileRevalidateMs),
    staleIfError: duration("staleIfErrorMs", options.staleIfErrorMs),
    tags: tags(options.tags),
    contentType: wellFormed(options.contentType),
  };
}

export function fetchOnMiss(waits: boolean | undefined): FetchOnMiss | undefined {
  if (waits === undefined) return undefined;
  return waits ? "FETCH_ON_MISS_SYNC" : "FETCH_ON_MISS_ASYNC";
}

export function entry(answer: Answer__Output): Entry {
  return {
    value: answer.value,
    state: enumName(answer.state, "STATE_") as Entry["state"],
    version: Number(answer.version),
    ageMs: Number(answer.ageMs),
    ttlMs: optionalNumber(answer.ttlMs),
    expiresInMs: optionalNumber(answer.expiresInMs),
    refreshDue: answer.refreshDue,
    refreshing: answer.refreshing,
    stored: answer.stored,
    contentType: answer.contentType,
    lastError: answer.lastError ? lastError(answer.lastError) : undefined,
  };
}

export function lastError(failure: LastError__Output): Entry["lastError"] {
  return { class: enumName(failure.class, "FAILURE_CLASS_"), status: failure.status, count: failure.count };
}

export function replica(message: Replica__Output | null): Replica {
  const { nodeId = "0", region = "", replicaLagMs, stale = false } = message ?? {};
  return { nodeId, region, lagMs: optionalNumber(replicaLagMs), stale };
}

export function event({ cause, key, tag, prefix, revision, removed, answer, tags }: WatchEvent__Output): WatchEvent {
  return {
    cause: enumName(cause, "CHANGE_CAUSE_") as WatchEvent["cause"],
    key,
    tag,
    prefix,
    revision: Number(revision),
    removed,
    entry: answer ? entry(answer) : undefined,
    tags,
  };
}

/** A value that a newer node has added arrives as a number. */
function enumName(value: string | number, prefix: string): string {
  return String(value).replace(prefix, "").toLowerCase();
}

function optionalNumber(text: string | undefined): number | undefined {
  return text === undefined ? undefined : Number(text);
}
