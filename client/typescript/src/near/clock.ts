/** The monotonic clock stops while the machine is suspended. The wall clock goes on, so their difference reveals that. */

import { performance } from "node:perf_hooks";

/** Allows for the wall clock's resolution. */
const JUMP_MS = 20;

export class Clock {
  /** The time at which the latest jump was noticed. Earlier times say nothing about the present. */
  jumpedAt = -Infinity;
  #offset = Date.now() - performance.now();

  constructor(private readonly onJump: () => void) {}

  now(): number {
    const now = performance.now();
    // The process may also have been preempted between the two readings.
    return Math.abs(Date.now() - now - this.#offset) < JUMP_MS ? now : this.align();
  }

  /** Like `now`, and forgets the drift so far, which must not add up to a jump. */
  align(): number {
    for (;;) {
      const before = performance.now();
      const offset = Date.now() - before;
      const now = performance.now();
      if (now - before > JUMP_MS / 4) continue;
      const hasJumped = Math.abs(offset - this.#offset) >= JUMP_MS;
      this.#offset = offset;
      if (hasJumped) {
        this.jumpedAt = now;
        this.onJump();
      }
      return now;
    }
  }
}
