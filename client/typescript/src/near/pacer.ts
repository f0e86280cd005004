/** A loop that awaits only near hits runs on microtasks. Without a pause, it would never read an invalidation. */

import { setImmediate } from "node:timers/promises";

/** How long hits may go on without a turn of the event loop. */
const BURST_MS = 1;

export class Pacer {
  #dueAt = 0;
  #turn: Promise<void> | undefined;

  /** Returns the event loop's next turn, if a read must wait for that. */
  overdueTurn(now: number): Promise<void> | undefined {
    if (now < this.#dueAt) return undefined;
    if (this.#turn) return this.#turn;
    this.#dueAt = now + BURST_MS;
    this.#turn = setImmediate().then(() => (this.#turn = undefined));
    return undefined;
  }
}
