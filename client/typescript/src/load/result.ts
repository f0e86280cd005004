/** What a loader can return besides a plain value. */

import * as convert from "../convert";
import { NAMES, refuseUnknown } from "../options";
import type { ResultOptions } from "../types";

/** A value with its own TTL and tags, or "not found". It is a class, so that no JSON object can be taken for one. */
export class LoadResult<T> {
  /** Makes the type nominal. */
  declare private readonly brand: never;

  constructor(
    /** Undefined for "not found". With a common name, the compiler would infer `T` from that field of a JSON object. */
    readonly loadedValue: T | undefined,
    readonly ttlMs?: number,
    readonly tags: readonly string[] = [],
    /** @internal Whether the loader chose the TTL. */
    readonly hasOwnTtl = ttlMs !== undefined,
  ) {}

  toJSON(): never {
    throw new TypeError("found() and notFound() are valid only as the whole result of a loader");
  }
}

/** Returns a loader's value with its TTL or tags. */
export function found<T>(value: T, options: ResultOptions = {}): LoadResult<T> {
  if (value === undefined) throw new TypeError("found() needs a value; return notFound() if there is none");
  return result("found", value, options);
}

/** Returns "not found" from a loader. It is cached for its own `ttlMs`, or else the policy's `negative_ttl`. */
export function notFound(options: ResultOptions = {}): LoadResult<never> {
  return result<never>("notFound", undefined, options);
}

/** @internal Converts what a loader has returned to a result with bytes. */
export function encoded<T>(returned: T | LoadResult<T>, encode: (value: T) => Buffer): LoadResult<Buffer> {
  if (!(returned instanceof LoadResult)) return new LoadResult(encode(returned));
  const { loadedValue: value, ttlMs, tags } = returned;
  return new LoadResult(value === undefined ? undefined : encode(value), ttlMs, tags);
}

function result<T>(call: string, value: T | undefined, options: ResultOptions): LoadResult<T> {
  refuseUnknown(call, options, NAMES.result);
  const { ttlMs } = options;
  const isValid = ttlMs === undefined || (typeof ttlMs === "number" && !Number.isNaN(ttlMs));
  convert.check(isValid, "ttlMs", "a number of milliseconds", ttlMs);
  return new LoadResult(value, ttlMs, convert.tags(options.tags));
}
