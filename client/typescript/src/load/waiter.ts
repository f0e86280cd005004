/** One caller's part in a flight: its wait, and the run of its loader. */

import { AsyncResource } from "node:async_hooks";
import { performance } from "node:perf_hooks";
import { onAbort } from "../abort";
import { deadlineError } from "../errors";
import type { Caller } from "./caller";
import type { LoaderEnd, Outcome } from "./outcome";

/** The cluster accepts no result after this time. */
const REFRESH_MS_MAX = 300_000;

export class Waiter {
  readonly outcome: Promise<Outcome>;
  /** Another caller's departure can start the loader, which still needs the async context of its own. */
  readonly #context = new AsyncResource("HoldfastLoad");
  readonly #subscriptions: (() => void)[];
  #resolve!: (outcome: Outcome | Promise<Outcome>) => void;
  #timer: NodeJS.Timeout | undefined;
  #loader: { controller: AbortController; ended: Promise<LoaderEnd> } | undefined;

  /**
   * Neither the caller's signal nor `closing` may have aborted.
   * @param isBackground Whether it waits in place of a caller that has returned the stored entry.
   */
  constructor(
    readonly caller: Caller,
    readonly isBackground: boolean,
    closing: AbortSignal,
    private readonly onLeave: (waiter: Waiter, kind: "failed" | "fatal", error: Error) => void,
  ) {
    this.outcome = new Promise((resolve) => (this.#resolve = resolve));
    const abort = (error: Error) => onLeave(this, "fatal", error);
    this.#subscriptions = [onAbort(isBackground ? undefined : caller.signal, abort), onAbort(closing, abort)];
  }

  get hasLoaded(): boolean {
    return this.#loader !== undefined;
  }

  /** Applies the call's own timeout, which limits its wait for other callers' loaders. */
  limitWait(): void {
    const { caller } = this;
    const { timeoutMs } = caller;
    if (timeoutMs === undefined || this.hasLoaded) return;
    caller.waitsUntil ??= performance.now() + timeoutMs;
    this.#expireIn(caller.waitsUntil - performance.now(), `another caller's load took over ${timeoutMs} ms`);
  }

  startLoader(): Promise<LoaderEnd> {
    clearTimeout(this.#timer);
    if (this.isBackground) this.#expireIn(REFRESH_MS_MAX, "the loader has run for 5 minutes").unref();
    const controller = new AbortController();
    // The loader may abort its caller at once, so it starts only after `#loader` is set.
    const run = () => Promise.resolve().then(() => this.caller.runLoader(controller.signal));
    this.#loader = { controller, ended: this.#context.runInAsyncScope(run) };
    return this.#loader.ended;
  }

  cancelLoader(reason: unknown): void {
    this.#loader?.controller.abort(reason);
  }

  /** Ends the wait. In foreground mode, the caller gets the outcome only once its loader has ended. */
  release(outcome: Outcome): void {
    clearTimeout(this.#timer);
    this.#subscriptions.forEach((unsubscribe) => unsubscribe());
    this.#resolve(this.caller.isForeground && this.#loader ? this.#loader.ended.then(() => outcome) : outcome);
  }

  #expireIn(ms: number, message: string): NodeJS.Timeout {
    clearTimeout(this.#timer);
    return (this.#timer = setTimeout(() => this.onLeave(this, "failed", deadlineError(message)), Math.max(ms, 0)));
  }
}
