/** The near cache, which all sessions of a client share. docs/dev/exchange.md in the repository has its rules. */

import type { SessionToken } from "../token";
import type { Subscription, Syncer, Tracker } from "../transport/request";
import type { ReadEntry } from "../types";
import { ReadResponse } from "../wire/reads";
import { Clock } from "./clock";
import { Pacer } from "./pacer";
import { Source } from "./source";
import { Store, type Item } from "./store";

const SYNCS_PER_MAX_STALENESS = 4;
/** A node closes a stream that has had no call for 30 seconds. */
const SYNC_INTERVAL_MS_MAX = 15_000;

/** Keys are in Latin-1, and times come from `now`. */
export class NearCache implements Tracker {
  readonly pacer = new Pacer();
  readonly #store: Store;
  readonly #clock = new Clock(() => this.#store.clear());
  readonly #maxStalenessMs: number;

  constructor({ maxBytes, maxStalenessMs }: { maxBytes: number; maxStalenessMs: number }) {
    this.#store = new Store(maxBytes);
    this.#maxStalenessMs = maxStalenessMs;
  }

  now(): number {
    return this.#clock.now();
  }

  subscribe(stream: Syncer): Subscription {
    const intervalMs = Math.min(this.#maxStalenessMs / SYNCS_PER_MAX_STALENESS, SYNC_INTERVAL_MS_MAX);
    return new Source(this.#store, this.#clock, stream, intervalMs);
  }

  /** Returns whether `get` would have a result. */
  has(session: SessionToken, key: string, now: number): boolean {
    return this.#find(session, key, now) !== undefined;
  }

  /** Returns a copy of the key's result as of now, and adds it to the session. */
  get(session: SessionToken, key: string, now: number): ReadResponse | undefined {
    const item = this.#find(session, key, now);
    if (!item) return undefined;
    if (now >= item.reportsFrom) item.source.report(item);
    session.merge(item.token);
    const lagMs = Math.ceil(now - item.source.provenAt);
    const { nodeId, region } = item.replica;
    const entry = aged(item.entry, Math.ceil(now - item.sentAt), lagMs);
    return new ReadResponse([entry], { nodeId, region, lagMs, stale: false }, item.token);
  }

  drop(key: string): void {
    this.#store.delete(key);
  }

  #find(session: SessionToken, key: string, now: number): Item | undefined {
    const item = this.#store.get(key);
    if (!item || now >= item.keptUntil) return undefined;
    const { source } = item;
    if (now - source.provenAt > this.#maxStalenessMs || !session.isCoveredBy(source.position)) return undefined;
    item.isUsed = true;
    return item;
  }
}

function aged(entry: ReadEntry, elapsedMs: number, verifiedWithinMs: number): ReadEntry {
  const { value, ttlMs, expiresInMs, lastError } = entry;
  const copy = value && Buffer.allocUnsafe(value.length);
  copy?.set(value!);
  return {
    value: copy,
    state: entry.state,
    version: entry.version,
    ageMs: entry.ageMs + elapsedMs,
    ttlMs: ttlMs === undefined ? undefined : ttlMs - elapsedMs,
    expiresInMs: expiresInMs === undefined ? undefined : expiresInMs - elapsedMs,
    refreshDue: entry.refreshDue,
    refreshing: entry.refreshing,
    stored: entry.stored,
    contentType: entry.contentType,
    lastError: lastError && { ...lastError },
    verifiedWithinMs,
    isNear: true,
  };
}
