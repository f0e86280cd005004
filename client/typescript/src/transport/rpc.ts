/** The gRPC channel of a connection. It carries health checks, watches, and the calls that no Exchange stream takes. */

import * as grpc from "@grpc/grpc-js";
import { performance } from "node:perf_hooks";
import { onAbort } from "../abort";
import { connectionError, fromStatus, type HoldfastError } from "../errors";
import { Dialer, identity, type Security } from "./channel";
import type { Attempt, RawMethod, Request, Transfer, Waiting } from "./request";
import { Watchdog, type SilenceObserver, type Watched } from "./watchdog";

const CHECK_TIMEOUT_MS = 10_000;
const HEALTH = { path: "/grpc.health.v1.Health/Check", responseDeserialize: identity };
const NOT_SERVING = Buffer.from([0x08, 0x02]);

/** The connection that a channel or a stream belongs to. */
export interface LinkObserver extends SilenceObserver {
  readonly address: string;
  /** A health check has passed. Only gRPC's tells whether the node is serving. */
  responded(isServing?: boolean): void;
  broke(error: HoldfastError): void;
  /** The last transfer has ended. */
  becameIdle(): void;
}

export class Rpc implements Watched {
  readonly dialer: Dialer;
  readonly watchdog: Watchdog;
  readonly #client: grpc.Client;
  readonly #transfers = new Set<Transfer>();

  constructor(
    security: Security,
    private readonly observer: LinkObserver,
  ) {
    this.dialer = new Dialer([observer.address], security);
    this.watchdog = new Watchdog(this, observer);
    this.#client = new grpc.Client("", this.dialer, { channelOverride: this.dialer.channel });
  }

  get isConnected(): boolean {
    return this.dialer.channel.getConnectivityState(false) === grpc.connectivityState.READY;
  }

  get isIdle(): boolean {
    return this.#transfers.size === 0;
  }

  get bytesRead(): number {
    return this.dialer.bytesRead;
  }

  get transfers(): Transfer[] {
    return [...this.#transfers];
  }

  unary<T>({ method, body }: Request<T>, attempt: Attempt<T>): void {
    let isCancelled = false;
    const call = this.#send(method, body, attempt.deadline - performance.now(), (error, response) => {
      if (!error) return attempt.succeed(response!);
      // Calls with short timeouts end before the watchdog looks.
      if (isCancelled || error.code === grpc.status.DEADLINE_EXCEEDED) this.watchdog.check();
      if (!isCancelled) attempt.fail(this.#failure(error));
    });
    attempt.transfer = { cancel: () => ((isCancelled = true), call.cancel()) };
    this.#track(call, { attempt, bytes: body.length, isBackground: false });
  }

  /** Yields the messages of a server stream. It has no deadline, and ends only with an error or the signal's reason. */
  async *stream<T>(
    method: RawMethod<T>,
    body: Buffer,
    attempt: Waiting,
    signal: AbortSignal,
  ): AsyncGenerator<T, never> {
    const call = this.#client.makeServerStreamRequest(method.path, identity, method.responseDeserialize, body);
    const cancel = () => call.cancel();
    call.on("error", () => {}).on("status", onAbort(signal, cancel));
    this.#track(call, { attempt, bytes: body.length, isBackground: true });
    try {
      yield* call as AsyncIterable<T>;
    } catch (error) {
      throw signal.aborted ? signal.reason : this.#failure(error as grpc.ServiceError);
    } finally {
      cancel();
    }
    throw connectionError(`${this.observer.address} ended the stream`);
  }

  sendCheck(excusedMs: number): void {
    this.#send(HEALTH, Buffer.alloc(0), excusedMs + CHECK_TIMEOUT_MS, (ended, response) => {
      this.watchdog.checked();
      // A proxy that refuses the health service has still responded.
      const error = ended && fromStatus(ended, this.observer.address);
      if (error && (ended.code === grpc.status.UNAVAILABLE || error.reason === "DEADLINE" || !this.bytesRead)) {
        this.observer.broke(connectionError(error.message));
      } else this.observer.responded(!response?.equals(NOT_SERVING));
    });
  }

  close(): void {
    this.watchdog.stop();
    this.dialer.close();
  }

  #send<T>(method: RawMethod<T>, body: Buffer, timeoutMs: number, done: grpc.requestCallback<T>): grpc.ClientUnaryCall {
    const options = { deadline: Date.now() + Math.ceil(timeoutMs) };
    return this.#client.makeUnaryRequest(method.path, identity, method.responseDeserialize, body, options, done);
  }

  #track(call: grpc.ClientUnaryCall, transfer: Transfer): void {
    this.#transfers.add(transfer);
    this.watchdog.start();
    call.on("metadata", () => transfer.attempt?.responseBegan());
    call.on("status", () => {
      this.#transfers.delete(transfer);
      if (this.isIdle) this.observer.becameIdle();
    });
  }

  #failure(ended: grpc.StatusObject): Error {
    const error = fromStatus(ended, this.observer.address);
    if (error.reason === "CONNECTION") this.observer.broke(error);
    return error;
  }
}
