/** The entries of a near cache, within a budget of bytes. */

import type { Token } from "../token";
import type { ReadEntry, Replica } from "../types";
import type { Source } from "./source";

/** One eviction frees this share of the budget. Each must first skip the gaps that earlier ones left in the map. */
const EVICTED_SHARE = 1 / 32;

export interface Item {
  readonly key: string;
  readonly source: Source;
  /** The result as it was read. No caller has a reference to it or its value. */
  readonly entry: ReadEntry;
  readonly replica: Replica;
  readonly token: Token;
  readonly sentAt: number;
  readonly keptUntil: number;
  readonly bytes: number;
  /** The time from which the next hit is reported to the node. */
  reportsFrom: number;
  /** Whether it had a hit since an eviction last passed it. */
  isUsed: boolean;
}

export class Store {
  /** In the order in which evictions look at them. */
  readonly #items = new Map<string, Item>();
  #bytes = 0;

  constructor(private readonly maxBytes: number) {}

  get(key: string): Item | undefined {
    return this.#items.get(key);
  }

  /** A larger item would displace most of the others. */
  admits(bytes: number): boolean {
    return bytes <= this.maxBytes / 2;
  }

  /** The key must be absent. */
  add(item: Item): void {
    if (this.#bytes + item.bytes > this.maxBytes) this.#evict(this.maxBytes * (1 - EVICTED_SHARE) - item.bytes);
    this.#items.set(item.key, item);
    this.#bytes += item.bytes;
    item.source.added();
  }

  delete(key: string): void {
    const item = this.#items.get(key);
    if (!item) return;
    this.#items.delete(key);
    this.#bytes -= item.bytes;
    item.source.removed(item);
  }

  /** Deletes the items of one source, or all. */
  clear(source?: Source): void {
    for (const item of this.#items.values()) if (!source || item.source === source) this.delete(item.key);
  }

  /** Deletes the oldest items, but moves a used one to the end instead. */
  #evict(targetBytes: number): void {
    for (const item of this.#items.values()) {
      if (this.#bytes <= targetBytes) return;
      if (item.isUsed) {
        item.isUsed = false;
        this.#items.delete(item.key);
        this.#items.set(item.key, item);
      } else this.delete(item.key);
    }
  }
}
