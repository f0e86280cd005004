/** What a loader and a flight end with. */

import type { Token } from "../token";
import type { Loaded } from "../types";
import type { Caller } from "./caller";
import type { LoadResult } from "./result";

/** The end of one caller's loader. A result is stale if the loader built it from a stale one. */
export type LoaderEnd = { caller: Caller } & (
  { result: LoadResult<Buffer>; isStale: boolean; ageMs: number } | { error: unknown }
);

/** The end of a caller's wait for a flight. A fallback replaces a `failed` error, but not a `fatal` one. */
export type Outcome =
  /** `isStale` is for "not found", whose state cannot tell. */
  | { kind: "entry"; entry: Loaded; isStale?: boolean }
  | { kind: "failed" | "fatal"; error: unknown }
  | { kind: "start_over" };

/** A flight's outcome, and who takes it. The other callers start over. */
export interface Ending {
  outcome: Outcome;
  /** The caller whose loader or request produced the outcome. It takes it whatever the cutoff. */
  owner?: Caller | undefined;
  /** The latest arrival of a caller that takes the outcome. Unset for all callers. */
  cutoff?: number | undefined;
  token?: Token | Buffer | undefined;
}

export const OWNER_ONLY = -Infinity;
export const START_OVER: Outcome = { kind: "start_over" };

const UNVERIFIED = { verifiedWithinMs: undefined, isNear: false };

export function outcomeOf(end: LoaderEnd, isStoredStale = false): Outcome {
  if ("error" in end) return { kind: "failed", error: end.error };
  const { result, ageMs } = end;
  const isStale = end.isStale || isStoredStale;
  const entry: Loaded = result.loadedValue
    ? { value: result.loadedValue, state: isStale ? "stale" : "fresh", ageMs, ...UNVERIFIED }
    : { value: undefined, state: "negative", ageMs, ...UNVERIFIED };
  return { kind: "entry", entry, isStale };
}

/** Returns whether a caller may take a flight's outcome. */
export function takes(caller: Caller, { outcome, owner, cutoff = Infinity }: Ending): boolean {
  if (outcome.kind === "entry" && !outcome.entry.value && !caller.acceptsNotFound) return false;
  return caller === owner || caller.arrivedAt <= cutoff;
}
