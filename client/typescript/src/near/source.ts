/** One stream's part in a near cache: it stores and drops the stream's entries, and keeps their proof recent. */

import { HoldfastError } from "../errors";
import { NO_TOKEN, type Token } from "../token";
import type { Subscription, Syncer } from "../transport/request";
import type { Tracking } from "../wire/exchange";
import type { ReadResponse } from "../wire/reads";
import type { Clock } from "./clock";
import type { Item, Store } from "./store";

/** The memory of an item beside its key and value, and that of a token for each of its integers. */
const ITEM_BYTES = 640;
const TOKEN_BYTES_PER_INTEGER = 16;
const REPORTS_PER_LIFETIME = 8;
const REPORT_INTERVAL_MS_MAX = 60_000;

export class Source implements Subscription {
  position: Token = NO_TOKEN;
  #lagMs: number | undefined;
  /** When the latest answered call was sent. */
  #askedAt = -Infinity;
  #items = 0;
  /** The items whose hits the next sync reports. */
  readonly #hits = new Set<Item>();
  #timer: NodeJS.Timeout | undefined;

  constructor(
    private readonly store: Store,
    private readonly clock: Clock,
    private readonly stream: Syncer,
    private readonly syncIntervalMs: number,
  ) {}

  /** The items reflect every write that was acknowledged before this time. */
  get provenAt(): number {
    return this.#lagMs === undefined ? -Infinity : this.#askedAt - this.#lagMs;
  }

  update(tracking: Tracking | undefined): void {
    this.clock.align();
    if (tracking?.invalidatesAll && this.#items) this.store.clear(this);
    for (const key of tracking?.invalidated ?? []) this.store.delete(key);
    this.#lagMs = tracking?.lagMs;
    this.position = tracking?.position ?? NO_TOKEN;
  }

  answered(sentAt: number): void {
    this.#askedAt = Math.max(this.#askedAt, sentAt);
  }

  keep(keys: readonly string[], response: ReadResponse | undefined, keepMs: readonly number[], sentAt: number): void {
    for (const [index, key] of keys.entries()) {
      const isUsed = this.store.get(key) !== undefined;
      this.store.delete(key);
      const entry = response?.entries[index];
      if (!entry || entry instanceof HoldfastError || !keepMs[index] || sentAt < this.clock.jumpedAt) continue;
      const { replica, token } = response;
      const tokenBytes = Math.ceil((token.pairs.length * TOKEN_BYTES_PER_INTEGER) / keys.length);
      const bytes = ITEM_BYTES + tokenBytes + key.length + entry.contentType.length + (entry.value?.length ?? 0);
      if (!this.store.admits(bytes)) continue;
      // A part of the message, or of Node's pool, would keep all of that in memory.
      const value = entry.value && Buffer.allocUnsafeSlow(entry.value.length);
      value?.set(entry.value!);
      this.store.add({
        key,
        source: this,
        entry: { ...entry, value, lastError: entry.lastError && { ...entry.lastError } },
        replica,
        token,
        sentAt,
        keptUntil: sentAt + keepMs[index],
        bytes,
        reportsFrom: 0,
        isUsed,
      });
    }
  }

  end(): void {
    if (this.#items) this.store.clear(this);
    clearInterval(this.#timer);
  }

  added(): void {
    this.#items++;
    this.#timer ??= setInterval(() => this.#sync(), this.syncIntervalMs).unref();
  }

  removed(item: Item): void {
    this.#items--;
    this.#hits.delete(item);
  }

  /** Has the next sync report a hit. */
  report(item: Item): void {
    item.reportsFrom = Infinity;
    this.#hits.add(item);
  }

  #sync(): void {
    if (this.#items === 0) {
      clearInterval(this.#timer);
      this.#timer = undefined;
    } else if (!this.stream.isSyncing) {
      const now = this.clock.now();
      for (const item of this.#hits) {
        const lifetimeMs = item.entry.ageMs + (item.entry.ttlMs ?? Infinity);
        item.reportsFrom = now + Math.min(lifetimeMs / REPORTS_PER_LIFETIME, REPORT_INTERVAL_MS_MAX);
      }
      this.stream.sync(Array.from(this.#hits, ({ key }) => key));
      this.#hits.clear();
    }
  }
}
