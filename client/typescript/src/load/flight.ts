/** The callers that wait for one key's load. The load is cancelled when the last of them leaves. */

import { onAbort } from "../abort";
import { deadlineError } from "../errors";
import type { Caller, Outcome } from "./caller";

/** `held` means that another client has the lease. */
type Phase = "requesting" | "held" | "loading";

interface Waiter {
  resolve: (outcome: Outcome) => void;
  subscriptions: (() => void)[];
  timer?: NodeJS.Timeout | undefined;
}

export class Flight {
  readonly #waiters = new Map<Caller, Waiter>();
  readonly #cancelled = new AbortController();
  #phase: Phase = "requesting";
  #admits = true;

  /** @param onRetired Called once, when the flight stops admitting callers. */
  constructor(
    private readonly starter: Caller,
    private readonly closing: AbortSignal,
    private readonly onRetired: () => void,
  ) {}

  /** Aborts when no caller waits any more. */
  get signal(): AbortSignal {
    return this.#cancelled.signal;
  }

  /** Neither `signal` nor `closing` may have aborted. */
  join(caller: Caller, signal: AbortSignal | undefined): Promise<Outcome> {
    return new Promise((resolve) => {
      const abort = (error: Error) => this.#leave(caller, { kind: "fatal", error });
      const waiter = { resolve, subscriptions: [onAbort(signal, abort), onAbort(this.closing, abort)] };
      this.#waiters.set(caller, waiter);
      this.#limitWait(caller, waiter);
    });
  }

  enter(phase: Phase): void {
    if (phase === this.#phase) return;
    this.#phase = phase;
    this.#waiters.forEach((waiter, caller) => this.#limitWait(caller, waiter));
  }

  /** Makes all callers but the starter start over. */
  retire(): void {
    this.#stopAdmitting();
    for (const caller of this.#waiters.keys()) {
      if (caller !== this.starter) this.#leave(caller, { kind: "start_over" });
    }
  }

  end(outcome: Outcome): void {
    this.#stopAdmitting();
    for (const caller of this.#waiters.keys()) this.#release(caller, outcome);
  }

  /** Applies a call's own timeout while it waits for another caller's loader. */
  #limitWait(caller: Caller, waiter: Waiter): void {
    const { timeoutMs } = caller;
    clearTimeout(waiter.timer);
    if (timeoutMs === undefined || this.#phase === "requesting") return;
    if (this.#phase === "loading" && caller === this.starter) return;
    const expire = () =>
      this.#leave(caller, { kind: "failed", error: deadlineError(`another caller's load took over ${timeoutMs} ms`) });
    caller.waitsUntil ??= performance.now() + timeoutMs;
    waiter.timer = setTimeout(expire, Math.max(caller.waitsUntil - performance.now(), 0));
  }

  #leave(caller: Caller, outcome: Outcome): void {
    this.#release(caller, outcome);
    if (this.#waiters.size) return;
    this.#stopAdmitting();
    this.#cancelled.abort("error" in outcome ? outcome.error : undefined);
  }

  #release(caller: Caller, outcome: Outcome): void {
    const waiter = this.#waiters.get(caller);
    this.#waiters.delete(caller);
    clearTimeout(waiter?.timer);
    waiter?.subscriptions.forEach((unsubscribe) => unsubscribe());
    waiter?.resolve(outcome);
  }

  #stopAdmitting(): void {
    if (this.#admits) this.onRetired();
    this.#admits = false;
  }
}
