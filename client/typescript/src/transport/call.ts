/**
 * Runs one call through its attempts.
 *
 * An attempt is never cut short. The next one starts when it fails, when its node falls silent, or when half of the
 * call's time has passed without a sign of a response. The first response wins.
 *
 * A call that its first attempt serves promptly creates no timer and no `AbortController`.
 */

import { status } from "@grpc/grpc-js";
import { performance } from "node:perf_hooks";
import { onAbort, sleep } from "../abort";
import { deadlineError, HoldfastError, isNodeFault } from "../errors";
import { TIMER_DELAY_MS, type Calls, type TimedCall } from "./calls";
import type { Cluster, Target } from "./cluster";
import type { Connection } from "./connection";
import type { Need, Node } from "./node";
import type { Attempt, Cancellable } from "./request";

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
const SUCCEEDED = { reason: new Error("the call has finished") };
const NO_NODES: ReadonlySet<Node> = new Set();

export interface Plan {
  need: Need;
  signal?: AbortSignal | undefined;
  /** Whether a failure must tell if the request was applied. */
  isWrite?: boolean;
  /** Gives up early if no node can serve the call, for callers that can do without the cluster. */
  failFast?: boolean;
}

/** Sends one attempt. Its transfer is cancelled unless it wins. */
export type Send<T> = (connection: Connection, attempt: Attempt<T>) => void;

class NodeAttempt<T> implements Attempt<T> {
  transfer: Cancellable | undefined;
  /** When the next attempt starts unless a response has begun. */
  overtakeAt: number | undefined;
  overtake: NodeJS.Timeout | undefined;
  /** Starts the next attempt. Unset once that has happened. */
  onDue: ((node: Node) => void) | undefined;
  onSettled: (() => void) | undefined;

  constructor(
    private readonly call: Call<T>,
    readonly node: Node,
    readonly sentAt: number,
    readonly deadline: number,
  ) {}

  succeed(response: T): void {
    this.responseBegan();
    this.call.attemptSucceeded(this, response);
    this.onSettled?.();
  }

  fail(error: Error): void {
    this.responseBegan();
    this.call.attemptFailed(this, error);
    this.onSettled?.();
  }

  fellSilent(): void {
    this.startNext();
  }

  responseBegan(): void {
    this.overtakeAt = undefined;
    if (this.overtake) clearTimeout(this.overtake);
  }

  repeated(): void {
    this.call.attemptRepeated();
  }

  startNext(): void {
    const { onDue } = this;
    this.onDue = undefined;
    onDue?.(this.node);
  }
}

export class Call<T> implements TimedCall {
  readonly startedAt = performance.now();
  readonly result: Promise<T>;
  #resolve!: (response: T) => void;
  #reject!: (error: unknown) => void;
  #send!: Send<T>;
  #isLarge = false;
  /** Why the call has ended. */
  #end: { reason: unknown } | undefined;
  #controller: AbortController | undefined;
  #unsubscribe: (() => void) | undefined;
  #timer: NodeJS.Timeout | undefined;
  #running: NodeAttempt<T>[] = [];
  /** The errors of the current round. */
  readonly #errors: HoldfastError[] = [];
  #lastError: HoldfastError | undefined;
  #refusals = 0;
  /** The attempts that were sent and are not known to have been refused. */
  #inDoubt = 0;
  /** The attempt that was overtaken at half time. */
  #overdue: { node: Node; settled: Promise<unknown> } | undefined;

  /** Starts the call's time. */
  constructor(
    private readonly cluster: Cluster,
    private readonly calls: Calls,
    private readonly plan: Plan,
    private readonly timeoutMs: number,
  ) {
    this.result = new Promise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
    });
    calls.add(this, this.startedAt);
    if (timeoutMs < 4 * TIMER_DELAY_MS) this.startTimers();
    if (plan.signal) this.#unsubscribe = onAbort(plan.signal, (reason) => this.#abort(reason));
  }

  get hasEnded(): boolean {
    return this.#end !== undefined;
  }

  /** Aborts when the call ends. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.#end) this.#controller.abort(this.#end.reason);
    return this.#controller.signal;
  }

  /** A large request is not repeated at half time, because it may still be on its way. */
  run(send: Send<T>, isLarge = false): void {
    if (this.#end) return;
    this.#send = send;
    this.#isLarge = isLarge;
    const now = performance.now();
    const first = this.cluster.find(this.plan.need, NO_NODES, now, now, this.#headStartMs);
    const goOn = (tried?: Node) => void this.#rounds(tried).catch((error: unknown) => this.#abort(error));
    if (typeof first === "object") this.#attempt(first, now, goOn);
    else goOn();
  }

  startTimers(): void {
    if (this.#timer || this.#end) return;
    this.#timer = setTimeout(() => this.fail(this.#timeoutError()), Math.max(this.timeoutMs - this.#elapsedMs, 1));
    for (const attempt of this.#running) this.#scheduleOvertake(attempt);
  }

  fail(cause: Error): void {
    if (!(cause instanceof HoldfastError)) return this.#abort(cause);
    // Calls share connection errors, so each gets a copy for its own outcome.
    const error = new HoldfastError(cause.reason, cause.code, cause.message, cause.metadata, cause.retryAfterMs);
    if (this.plan.isWrite && this.#inDoubt > 0) error.applied = "unknown";
    this.#abort(error);
  }

  attemptSucceeded(attempt: NodeAttempt<T>, response: T): void {
    const overdue = this.#overdue;
    if (!overdue || overdue.node === attempt.node) return this.#win(attempt, response);
    const prevail = () => {
      if (!this.#end) overdue.node.avoid(this.plan.need, this.#elapsedMs);
      this.#win(attempt, response);
    };
    sleep(Math.min(GRACE_MS, (this.timeoutMs - this.#elapsedMs) / 2), this.signal, overdue.settled).then(
      prevail,
      prevail,
    );
  }

  attemptFailed(attempt: NodeAttempt<T>, error: Error): void {
    if (this.#end) return;
    this.#running = this.#running.filter((other) => other !== attempt);
    if (!(error instanceof HoldfastError)) return this.fail(error);
    if (isNodeFault(error) && error.reason !== "CONNECTION") {
      attempt.node.avoid(this.plan.need, performance.now() - attempt.sentAt);
    }
    this.#record(error);
    if (!this.#end) attempt.startNext();
  }

  attemptRepeated(): void {
    this.#inDoubt++;
  }

  get #elapsedMs(): number {
    return performance.now() - this.startedAt;
  }

  get #headStartMs(): number {
    return Math.max(Math.min(HEAD_START_MS, this.timeoutMs / 4), this.timeoutMs / 10);
  }

  /** @param first The node of an attempt that has already been made. */
  async #rounds(first: Node | undefined): Promise<void> {
    this.startTimers();
    for (let round = 0; ; round++) {
      const tried = new Set(first && round === 0 ? [first] : []);
      // A crowd that moves on at once would overload the next node too.
      while (tried.size === 0 || this.#errors.at(-1)?.code !== status.RESOURCE_EXHAUSTED) {
        const next = await this.cluster.pick(this.plan.need, tried, this.#headStartMs, this.signal);
        if (!next) break;
        this.signal.throwIfAborted();
        tried.add(next.node);
        await new Promise((due) => this.#attempt(next, performance.now(), due));
      }
      const errors = this.#errors.splice(0);
      const askedMs = Math.max(
        0,
        ...errors.map((error) => (error.metadata.leaderless_ms ? 0 : (error.retryAfterMs ?? 0))),
      );
      if (this.#isHopeless(errors, tried.size, askedMs)) return this.fail(this.#timeoutError());
      const backoffMs = Math.min(PAUSE_MS * 2 ** round, tried.size ? PAUSE_MS_MAX : 2 * PAUSE_MS);
      await sleep(askedMs + backoffMs * (0.5 + Math.random() / 2), this.signal);
    }
  }

  /** Returns whether waiting for the deadline is pointless after a round with these errors. */
  #isHopeless(errors: HoldfastError[], attempts: number, askedMs: number): boolean {
    const { timeoutMs } = this;
    const { failFast = false } = this.plan;
    if (this.#running.length) return false;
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

  #attempt({ node, connection }: Target, now: number, onDue: (node: Node) => void): void {
    const { startedAt, timeoutMs } = this;
    const attempt = new NodeAttempt(this, node, now, startedAt + timeoutMs);
    const halfTime = startedAt + timeoutMs / 2;
    attempt.onDue = onDue;
    if (!this.#isLarge && now < halfTime) attempt.overtakeAt = Math.max(halfTime, now + timeoutMs / 4);
    if (this.#timer) this.#scheduleOvertake(attempt);
    this.#running.push(attempt);
    this.#inDoubt++;
    this.#send(connection, attempt);
  }

  /** A node can pass health checks and still hold a call, as when it is cut off or behind a proxy. */
  #scheduleOvertake(attempt: NodeAttempt<T>): void {
    if (attempt.overtakeAt === undefined) return;
    const overtake = () => {
      if (attempt.transfer?.isArriving) return void (attempt.overtake = setTimeout(overtake, GRACE_MS));
      this.#overdue = { node: attempt.node, settled: new Promise<void>((resolve) => (attempt.onSettled = resolve)) };
      attempt.startNext();
    };
    attempt.overtake = setTimeout(overtake, Math.max(attempt.overtakeAt - performance.now(), 1));
  }

  /** Records an attempt's error, and fails the call if another attempt cannot help. */
  #record(error: HoldfastError): void {
    if (error.metadata.applied === "no") this.#inDoubt--;
    // The cluster remembers the outcome of a request ID, so a failed precondition holds for all attempts.
    if (error.reason === "VERSION_CONFLICT" || error.reason === "LEASE_LOST") this.#inDoubt = 0;
    // An attempt's deadline races the call's timer, and both must report the same cause.
    if (error.reason === "DEADLINE") return this.fail(this.#lastError ?? error);
    this.#errors.push(error);
    if (error.reason !== "CONNECTION" || !this.#lastError) this.#lastError = error;
    const isRefusal =
      error.reason === "CONNECTION"
        ? error.code !== status.UNAVAILABLE
        : error.code === status.RESOURCE_EXHAUSTED && error.retryAfterMs !== undefined;
    // Another node may still have the changes that this one has compacted.
    const mayRetry = isRefusal ? ++this.#refusals < REFUSALS_MAX : isNodeFault(error) || error.reason === "COMPACTED";
    if (!mayRetry) this.fail(error);
  }

  #timeoutError(): HoldfastError {
    const known = this.#lastError ?? (this.#running.length ? undefined : this.cluster.error);
    return known ?? deadlineError(`no response within ${this.timeoutMs} ms`);
  }

  #win(winner: NodeAttempt<T>, response: T): void {
    if (this.#end) return;
    this.#resolve(response);
    this.#finish(SUCCEEDED, winner);
  }

  #abort(reason: unknown): void {
    if (this.#end) return;
    this.#reject(reason);
    this.#finish({ reason });
  }

  #finish(end: { reason: unknown }, winner?: NodeAttempt<T>): void {
    this.#end = end;
    this.calls.delete(this);
    if (this.#timer) clearTimeout(this.#timer);
    this.#unsubscribe?.();
    this.#controller?.abort(end.reason);
    for (const attempt of this.#running) {
      if (attempt === winner) continue;
      attempt.responseBegan();
      attempt.transfer?.cancel();
    }
  }
}
