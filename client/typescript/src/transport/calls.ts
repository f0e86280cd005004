/**
 * The calls in progress. Most end before they need a timer of their own, so one shared timer starts the timers of the
 * others. Until then, it keeps the process alive for them.
 */

/** The longest time until a call's timers start. */
export const TIMER_DELAY_MS = 100;

export interface TimedCall {
  startTimers(): void;
  fail(error: Error): void;
}

export class Calls {
  readonly #calls = new Set<TimedCall>();
  #timer: NodeJS.Timeout | undefined;
  #dueAt = 0;

  get size(): number {
    return this.#calls.size;
  }

  add(call: TimedCall, now: number): void {
    this.#calls.add(call);
    // The time decides, because an application's tests may have mocked a timer that then never fires.
    if (now < this.#dueAt) return void this.#timer?.ref();
    this.#dueAt = now + TIMER_DELAY_MS;
    this.#timer = setTimeout(() => this.#startTimers(), TIMER_DELAY_MS);
  }

  delete(call: TimedCall): void {
    this.#calls.delete(call);
    if (this.#calls.size === 0) this.#timer?.unref();
  }

  fail(error: Error): void {
    for (const call of this.#calls) call.fail(error);
  }

  #startTimers(): void {
    this.#dueAt = 0;
    for (const call of this.#calls) call.startTimers();
  }
}
