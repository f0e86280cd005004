/**
 * Runs one call through its attempts.
 *
 * An attempt is never cut short. The next one starts when it fails, when its node falls silent, or when half of the
 * call's time has passed without a sign of a response. The first response wins.
 */

import { status } from "@grpc/grpc-js";
import { follow, onAbort, sleep } from "../abort";
import { deadlineError, HoldfastError, isNodeFault } from "../errors";
import type { Cluster } from "./cluster";
import type { Attempt, Connection } from "./connection";
import type { Need, Node } from "./node";

/** How long a call waits for a preferred node to connect before it also tries others. Long timeouts allow more. */
const HEAD_START_MS = 500;
/** The pause between two rounds over the nodes. It doubles with each round. */
const PAUSE_MS = 25;
const PAUSE_MS_MAX = 400;
/** The attempts that may end in overload, or in a proxy's error that the request itself may have caused. */
const REFUSALS_MAX = 3;
/** How long an overtaken attempt may still finish. Both wait for the same fetch if the upstream is merely slow. */
const GRACE_MS = 250;
/** How long a call with `failFast` waits for any node to become reachable. */
const FAIL_FAST_MS = 250;
/** How long a call without `failFast` looks for a node with a leader behind one address, which may be a load balancer's. */
const REDRAW_MS = 2000;
const FINISHED = new Error("the call has finished");

export interface Plan {
  need: Need;
  timeoutMs: number;
  /** Whether a failure must tell if the request was applied. */
  isWrite?: boolean;
  /** Gives up early if no node can serve the call, for callers that can do without the cluster. */
  failFast?: boolean;
}

/** Sends one attempt. The signal aborts unless the attempt wins. */
export type Send<T> = (connection: Connection, attempt: Attempt) => Promise<T>;

export class Call {
  readonly #ended = new AbortController();
  readonly #startedAt = performance.now();
  readonly #running = new Set<AbortController>();
  readonly #timers: NodeJS.Timeout[] = [];
  readonly #subscriptions: (() => void)[] = [];
  /** The errors of the current round. */
  #errors: HoldfastError[] = [];
  #lastError: HoldfastError | undefined;
  #refusals = 0;
  #hasWinner = false;
  /** The attempts that were sent and are not known to have been refused. */
  #inDoubt = 0;
  /** The attempt that was overtaken at half time. */
  #overdue: { node: Node; settled: Promise<unknown> } | undefined;

  /** Starts the call's time. `end` must follow. */
  constructor(
    private readonly cluster: Cluster,
    private readonly plan: Plan,
    closed: AbortSignal,
    signal: AbortSignal | undefined,
  ) {
    cluster.calls++;
    this.#timers.push(setTimeout(() => this.#fail(this.#timeoutError()), plan.timeoutMs));
    this.#subscriptions.push(follow(this.#ended, signal));
    this.#subscriptions.push(onAbort(closed, (reason) => this.#fail(reason)));
  }

  /** Aborts with the call's error. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** A large request is not repeated at half time, because it may still be on its way. */
  run<T>(send: Send<T>, isLarge = false): Promise<T> {
    return new Promise((resolve, reject) => {
      onAbort(this.signal, reject);
      this.#rounds((node, connection) => this.#attempt(node, connection, send, isLarge, resolve)).catch(reject);
    });
  }

  end(): void {
    this.cluster.calls--;
    this.#timers.forEach(clearTimeout);
    this.#subscriptions.forEach((unsubscribe) => unsubscribe());
    this.#ended.abort(FINISHED);
    this.#running.forEach((attempt) => attempt.abort(FINISHED));
  }

  get #elapsedMs(): number {
    return performance.now() - this.#startedAt;
  }

  async #rounds(attempt: (node: Node, connection: Connection) => Promise<void>): Promise<void> {
    const { need, timeoutMs } = this.plan;
    const headStartMs = Math.max(Math.min(HEAD_START_MS, timeoutMs / 4), timeoutMs / 10);
    for (let round = 0; ; round++) {
      const tried = new Set<Node>();
      for (let next; (next = await this.cluster.pick(need, tried, headStartMs, this.signal));) {
        this.signal.throwIfAborted();
        tried.add(next.node);
        await attempt(next.node, next.connection);
        // A crowd that moves on at once would overload the next node too.
        if (this.#errors.at(-1)?.code === status.RESOURCE_EXHAUSTED) break;
      }
      const errors = this.#errors.splice(0);
      const askedMs = Math.max(
        0,
        ...errors.map((error) => (error.metadata.leaderless_ms ? 0 : (error.retryAfterMs ?? 0))),
      );
      if (this.#isHopeless(errors, tried.size, askedMs)) return this.#fail(this.#timeoutError());
      const backoffMs = Math.min(PAUSE_MS * 2 ** round, tried.size ? PAUSE_MS_MAX : 2 * PAUSE_MS);
      await sleep(askedMs + backoffMs * (0.5 + Math.random() / 2), this.signal);
    }
  }

  /** Returns whether waiting for the deadline is pointless after a round with these errors. */
  #isHopeless(errors: HoldfastError[], attempts: number, askedMs: number): boolean {
    const { timeoutMs, failFast = false } = this.plan;
    if (this.#running.size) return false;
    if (attempts === 0) return failFast && this.#elapsedMs > FAIL_FAST_MS;
    if (errors.some((error) => error.reason === "COMPACTED")) {
      this.#lastError = errors.find((error) => error.reason === "COMPACTED");
      return errors.every((error) => error.reason === "COMPACTED");
    }
    // An outage that has outlasted the whole timeout is unlikely to end within it.
    const isLongOutage = errors.every((error) => Number(error.metadata.leaderless_ms) > timeoutMs);
    return (
      (isLongOutage && (attempts > 1 || failFast || this.#elapsedMs > REDRAW_MS)) ||
      this.#elapsedMs + askedMs > timeoutMs
    );
  }

  /** Resolves when the next attempt is due. */
  #attempt<T>(node: Node, connection: Connection, send: Send<T>, isLarge: boolean, win: (response: T) => void) {
    return new Promise<void>((next) => {
      const { need, timeoutMs } = this.plan;
      const sentAtMs = this.#elapsedMs;
      const controller = new AbortController();
      let overtake: NodeJS.Timeout | undefined;
      this.#running.add(controller);
      this.#inDoubt++;
      const response = send(connection, {
        deadline: this.#startedAt + timeoutMs,
        signal: controller.signal,
        onSilent: next,
        onHeaders: () => clearTimeout(overtake),
      });
      const succeed = async (value: T) => {
        clearTimeout(overtake);
        const overdue = this.#overdue;
        if (overdue && overdue.node !== node) {
          await sleep(Math.min(GRACE_MS, (timeoutMs - this.#elapsedMs) / 2), this.signal, overdue.settled);
          if (this.#hasWinner) return;
          overdue.node.avoid(need, this.#elapsedMs);
        }
        if (this.#hasWinner || this.signal.aborted) return;
        this.#hasWinner = true;
        this.#running.delete(controller);
        win(value);
      };
      const fail = (error: Error) => {
        clearTimeout(overtake);
        this.#running.delete(controller);
        if (this.signal.aborted) return;
        if (!(error instanceof HoldfastError)) return this.#fail(error);
        if (isNodeFault(error) && error.reason !== "CONNECTION") node.avoid(need, this.#elapsedMs - sentAtMs);
        this.#record(error);
        next();
      };
      const settled = response.then(succeed, fail).catch(() => {});
      if (isLarge || sentAtMs >= timeoutMs / 2) return;
      // A node can pass health checks and still hold a call, as when it is cut off or behind a proxy.
      const overdue = () => {
        this.#overdue = { node, settled };
        next();
      };
      this.#timers.push((overtake = setTimeout(overdue, Math.max(timeoutMs / 2 - sentAtMs, timeoutMs / 4))));
    });
  }

  /** Records an attempt's error, and fails the call if another attempt cannot help. */
  #record(error: HoldfastError): void {
    if (error.metadata.applied === "no") this.#inDoubt--;
    // The cluster remembers the outcome of a request ID, so a failed precondition holds for all attempts.
    if (error.reason === "VERSION_CONFLICT" || error.reason === "LEASE_LOST") this.#inDoubt = 0;
    // An attempt's deadline races the call's timer, and both must report the same cause.
    if (error.reason === "DEADLINE") return this.#fail(this.#lastError ?? error);
    this.#errors.push(error);
    if (error.reason !== "CONNECTION" || !this.#lastError) this.#lastError = error;
    const isRefusal =
      error.reason === "CONNECTION"
        ? error.code !== status.UNAVAILABLE
        : error.code === status.RESOURCE_EXHAUSTED && error.retryAfterMs !== undefined;
    // Another node may still have the changes that this one has compacted.
    const mayRetry = isRefusal ? ++this.#refusals < REFUSALS_MAX : isNodeFault(error) || error.reason === "COMPACTED";
    if (!mayRetry) this.#fail(error);
  }

  #timeoutError(): HoldfastError {
    const known = this.#lastError ?? (this.#running.size ? undefined : this.cluster.error);
    return known ?? deadlineError(`no response within ${this.plan.timeoutMs} ms`);
  }

  #fail(cause: Error): void {
    if (!(cause instanceof HoldfastError)) return this.#ended.abort(cause);
    // Calls share connection errors, so each gets a copy for its own outcome.
    const error = new HoldfastError(cause.reason, cause.code, cause.message, cause.metadata, cause.retryAfterMs);
    if (this.plan.isWrite && this.#inDoubt > 0) error.applied = "unknown";
    this.#ended.abort(error);
  }
}
