/** The names of each call's options, so that a misspelled one is not silently ignored. */

import { checkOptions } from "./convert";
import type * as types from "./types";

/** The default of each call's options, which needs no check. */
export const NO_OPTIONS = Object.freeze({});

/** The type makes the compiler check that the list is complete. */
function names<T>(all: Record<keyof T, true>): ReadonlySet<string> {
  return new Set(Object.keys(all));
}

const call = { signal: true, timeoutMs: true } as const;
const read = { consistency: true, onBehind: true, ...call } as const;
const value = {
  ttlMs: true,
  staleWhileRevalidateMs: true,
  staleIfErrorMs: true,
  tags: true,
  contentType: true,
} as const;

export const NAMES = {
  client: names<types.ClientOptions>({
    region: true,
    zone: true,
    discover: true,
    token: true,
    tls: true,
    timeoutMs: true,
    nearCache: true,
    onWarning: true,
  }),
  nearCache: names<types.NearCacheOptions>({ maxBytes: true, maxStalenessMs: true }),
  tls: names<types.TlsOptions>({ ca: true, cert: true, key: true, serverName: true }),
  call: names<types.CallOptions>(call),
  read: names<types.ReadOptions>(read),
  get: names<types.GetOptions>({
    maxAgeMs: true,
    noCache: true,
    onlyIfCached: true,
    ifVersionNot: true,
    fetchOnMiss: true,
    ...read,
  }),
  set: names<types.SetOptions>({ ...value, ifVersion: true, ifAbsent: true, ...call }),
  load: names<types.LoadOptions>({ ...value, leaseTimeoutMs: true, foreground: true, ...call }),
  result: names<types.ResultOptions>({ ttlMs: true, tags: true }),
  watch: names<types.WatchOptions>({ after: true, firstState: true, withValues: true, ...call }),
};

/** Returns a message if `options` has a name that is not `valid`. */
export function describeUnknown(call: string, options: object, valid: ReadonlySet<string>): string | undefined {
  if (options === NO_OPTIONS) return undefined;
  checkOptions(options);
  let unknown: string[] | undefined;
  for (const name in options) if (!valid.has(name) && Object.hasOwn(options, name)) (unknown ??= []).push(name);
  if (!unknown) return undefined;
  const quoted = unknown.map((name) => JSON.stringify(name)).join(" or ");
  return `${call} has no option ${quoted}; its options are ${[...valid].join(", ")}`;
}

export function refuseUnknown(call: string, options: object, valid: ReadonlySet<string>): void {
  const message = describeUnknown(call, options, valid);
  if (message) throw new TypeError(message);
}
