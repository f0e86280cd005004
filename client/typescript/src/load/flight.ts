/**
 * The callers that wait for one key. The flight decides whose loaders run, and who takes the outcome.
 *
 * A caller whose loader has started never starts over, so no loader runs twice for one call.
 */

import { performance } from "node:perf_hooks";
import { abortable } from "../abort";
import type { Caller } from "./caller";
import { outcomeOf, START_OVER, takes, type Ending, type LoaderEnd, type Outcome } from "./outcome";
import { Waiter } from "./waiter";

/** A caller that gives up sooner says nothing about another caller's loader. */
const PATIENCE_MS = 1000;

export class Flight {
  /** In the order of joining. */
  readonly #waiters = new Set<Waiter>();
  /** Those whose loaders have neither ended nor been cancelled. */
  readonly #running = new Set<Waiter>();
  readonly #cancelled = new AbortController();
  #admits = true;
  /** When the client first changed a tag. A later caller keeps the load running, but does not take its outcome. */
  #tagChangedAt = Infinity;
  /** Whether this or another client holds the key's lease. */
  isLeased = false;
  #limitsWaits = false;
  /** Resolves `load`. It is set for as long as the flight needs a loader's result. */
  #offer: ((end: LoaderEnd) => void) | undefined;
  /** Whether the loader whose result was offered had outlived its caller. */
  #isOrphanResult = false;
  /** The caller whose loader started while no other ran. Only that loader can go on after an abort. */
  #first: Waiter | undefined;
  #firstStartAt = 0;
  /** Whether a slow loader has been cancelled with its caller. */
  #wasCutOff = false;
  #lastStartAt = 0;
  /** The earliest start of an additional loader. */
  #nextStartAt = 0;
  /** Whether a caller has given up on the running loaders since the last one started. */
  #needsAnother = false;
  #startTimer: NodeJS.Timeout | undefined;

  /** @param onClosed Called once, when the flight stops admitting callers. */
  constructor(
    private readonly closing: AbortSignal,
    private readonly onClosed?: () => void,
  ) {}

  /** Aborts when no caller waits any more. */
  get signal(): AbortSignal {
    return this.#cancelled.signal;
  }

  join(caller: Caller, isBackground = false): Promise<Outcome> {
    const waiter = new Waiter(caller, isBackground, this.closing, this.#leave);
    this.#waiters.add(waiter);
    if (this.#limitsWaits) waiter.limitWait();
    this.#scheduleStart();
    return waiter.outcome;
  }

  /** Starts the callers' own timeouts, because they now wait for a loader and not for a request. */
  limitWaits(): void {
    if (!this.#limitsWaits) this.#waiters.forEach((waiter) => waiter.limitWait());
    this.#limitsWaits = true;
  }

  /** Runs the starter's loader, and others as needed, until one ends the flight. Rejects when no caller waits. */
  async load(starter: Caller): Promise<LoaderEnd> {
    this.signal.throwIfAborted();
    const offered = new Promise<LoaderEnd>((resolve) => (this.#offer = resolve));
    this.#start([...this.#waiters].find(({ caller }) => caller === starter));
    this.limitWaits();
    return abortable(offered, this.signal);
  }

  /** Stops admitting callers. */
  close(): void {
    if (this.#admits) this.onClosed?.();
    this.#admits = false;
  }

  noteTagChange(): void {
    this.#tagChangedAt = Math.min(this.#tagChangedAt, performance.now());
  }

  /** Without the cluster, a caller that cannot take the outcome has no reason to wait for it. */
  closeIfOutdated(isReachable: boolean): void {
    if (this.#tagChangedAt < Infinity && !(isReachable && this.isLeased)) this.close();
  }

  /** Gives up on the running loaders: all callers but theirs start over. */
  retire(): void {
    if (!this.#offer) return;
    this.close();
    for (const waiter of this.#waiters) if (!waiter.hasLoaded) this.#release(waiter, START_OVER);
    this.#update();
  }

  end(ending: Ending): void {
    const { outcome, token } = ending;
    this.close();
    for (const waiter of this.#waiters) {
      const { caller } = waiter;
      caller.followsChange = caller !== ending.owner && caller.arrivedAt >= this.#tagChangedAt;
      const isTaken = !caller.followsChange && takes(caller, ending);
      if (token) caller.session.merge(token);
      // Cancelling a query can abort its caller's transaction. Only a load that is slower than a deadline justifies that.
      const dropsLoader = isTaken && outcome.kind === "entry" && this.#isOrphanResult && !caller.isForeground;
      if (!this.#running.has(waiter) || dropsLoader) this.#release(waiter, isTaken ? outcome : START_OVER);
      else if (waiter.isBackground) this.#release(waiter, START_OVER);
    }
    this.#update();
  }

  readonly #leave = (waiter: Waiter, kind: "failed" | "fatal", error: Error): void => {
    const waitedMs = performance.now() - Math.max(waiter.caller.arrivedAt, this.#firstStartAt);
    if (this.#running.has(waiter) || waitedMs >= PATIENCE_MS) this.#needsAnother = true;
    this.#release(waiter, { kind, error });
    this.#update(error);
  };

  #release(waiter: Waiter, outcome: Outcome): void {
    if (this.#waiters.delete(waiter)) waiter.release(outcome);
  }

  /** Cancels what no caller waits for any more, and arranges the next loader. */
  #update(reason?: Error): void {
    if (this.#waiters.size === 0) {
      this.close();
      this.#offer = undefined;
      this.#cancelled.abort(reason);
    }
    for (const waiter of this.#running) {
      if (this.#waiters.has(waiter) || this.#continues(waiter)) continue;
      this.#wasCutOff ||= performance.now() - this.#lastStartAt >= PATIENCE_MS;
      this.#running.delete(waiter);
      waiter.cancelLoader(reason);
    }
    this.#scheduleStart();
  }

  /** Returns whether a loader goes on after its caller's abort. Otherwise one that is slower than every deadline never ends. */
  #continues(waiter: Waiter): boolean {
    const { isForeground, abortsLoader } = waiter.caller;
    const mayContinue = !isForeground || (this.#wasCutOff && !abortsLoader);
    return mayContinue && waiter === this.#first && this.#offer !== undefined;
  }

  /** Even a start that is due uses a timer, so that all callers that share an aborted signal leave before it. */
  #scheduleStart(): void {
    clearTimeout(this.#startTimer);
    if (!this.#offer || (this.#running.size > 0 && !this.#needsAnother)) return;
    if (this.#running.size === 0) this.#nextStartAt = 0;
    const delayMs = this.#nextStartAt - performance.now();
    this.#startTimer = setTimeout(() => this.#start(), Math.max(delayMs, 0));
  }

  /** By default, it starts the loader of the newest caller, which has the most time left. */
  #start(waiter = [...this.#waiters].findLast(({ hasLoaded }) => !hasLoaded)): void {
    if (!waiter) return;
    const now = performance.now();
    if (this.#running.size === 0) {
      this.#first = waiter;
      this.#firstStartAt = now;
      if (!this.#wasCutOff) this.#lastStartAt = now;
    }
    this.#nextStartAt = now + 2 * (now - this.#lastStartAt);
    this.#lastStartAt = now;
    this.#needsAnother = false;
    this.#running.add(waiter);
    void waiter.startLoader().then((end) => this.#onLoaderEnd(waiter, end));
  }

  #onLoaderEnd(waiter: Waiter, end: LoaderEnd): void {
    if (!this.#running.delete(waiter)) return;
    const hasLeft = !this.#waiters.has(waiter);
    // A loader may fail only because its caller has gone, and with it a transaction. That must fail no other caller.
    const isPrivate = "error" in end && (hasLeft || (waiter.isBackground && this.#waiters.size > 1));
    if (this.#offer && !isPrivate) {
      this.#isOrphanResult = hasLeft || waiter.isBackground;
      this.#offer(end);
      this.#offer = undefined;
    } else this.#release(waiter, outcomeOf(end));
    this.#update();
  }
}
