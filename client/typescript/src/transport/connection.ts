/**
 * The sockets to one node: a gRPC channel, an Exchange stream for small calls, and another for large values.
 * A watchdog guards each, because behind a load balancer they may lead to different nodes.
 */

import { connectionError, type HoldfastError } from "../errors";
import { CALL_FIELDS } from "../wire/exchange";
import { KEYS_MAX } from "../wire/reads";
import type { Security } from "./channel";
import { Lane } from "./exchange/lane";
import type { StreamObserver } from "./exchange/stream";
import type { Attempt, Request } from "./request";
import { Rpc } from "./rpc";

/** A larger request or response would delay the calls behind it. */
const SMALL_BYTES_MAX = 128 << 10;

export interface Owner {
  /** Whether a call may be waiting for a slow connection. */
  isBusy(): boolean;
  responded(connection: Connection, isServing: boolean): void;
  failed(error: HoldfastError, isSilent: boolean): void;
  closed(connection: Connection): void;
}

export class Connection implements StreamObserver {
  /** A connection takes calls only while it is `up`. A health check can bring it up, unless it is `retired`. */
  state: "unproven" | "up" | "silent" | "retired" = "unproven";
  readonly rpc: Rpc;
  readonly #small: Lane;
  readonly #large: Lane;
  #isServing = true;
  #isClosed = false;

  constructor(
    readonly address: string,
    security: Security,
    private readonly owner: Owner,
  ) {
    this.rpc = new Rpc(security, this);
    this.#small = new Lane(this.rpc.dialer, security, this, SMALL_BYTES_MAX);
    this.#large = new Lane(this.rpc.dialer, security, this, 0);
  }

  get isReady(): boolean {
    return this.state === "up" && (this.#small.isOpen || this.rpc.isConnected);
  }

  /** Sends a request on a stream if one can take it, and otherwise as a unary call. */
  send<T>(request: Request<T>, attempt: Attempt<T>, now: number, hasLargeResponse = false): void {
    if (this.#isClosed) return attempt.fail(connectionError(`the connection to ${this.address} has closed`));
    const field = CALL_FIELDS.get(request.method.path);
    const fits = field && request.body.length <= SMALL_BYTES_MAX && (request.keys?.length ?? 0) <= KEYS_MAX;
    const lane = hasLargeResponse ? this.#large : this.#small;
    if (!fits || !lane.send(field, request, attempt, now)) this.rpc.unary(request, attempt);
  }

  /** Starts a health check unless one is running, and returns the time of its start. */
  check(): number {
    return this.rpc.watchdog.check();
  }

  /** Closes the connection once its calls have ended. */
  retire(): void {
    this.state = "retired";
    this.#small.retire();
    this.#large.retire();
    this.becameIdle();
  }

  close(): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.state = "retired";
    this.#small.close();
    this.#large.close();
    this.rpc.close();
    this.owner.closed(this);
  }

  isBusy(): boolean {
    return this.owner.isBusy();
  }

  responded(isServing = this.#isServing): void {
    this.#isServing = isServing;
    const isSilent = this.rpc.watchdog.isSilent || this.#small.isSilent || this.#large.isSilent;
    if (this.state !== "retired" && !isSilent) this.owner.responded(this, isServing);
  }

  fellSilent(): void {
    const previous = this.state;
    if (previous !== "up" && previous !== "unproven") return;
    this.state = "silent";
    this.owner.failed(connectionError(`${this.address} does not respond`), previous === "up");
  }

  broke(error: HoldfastError): void {
    const previous = this.state;
    this.retire();
    if (previous === "up" || previous === "unproven") this.owner.failed(error, false);
  }

  becameIdle(): void {
    if (this.state === "retired" && this.rpc.isIdle && this.#small.isIdle && this.#large.isIdle) this.close();
  }
}
