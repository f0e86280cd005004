/** What all sessions of a client share: its nodes, request IDs and background work. */

import { status } from "@grpc/grpc-js";
import { performance } from "node:perf_hooks";
import { sleep } from "../abort";
import { timeout } from "../convert";
import { closedError, connectionError, HoldfastError } from "../errors";
import type { RequestId } from "../generated/holdfast/v1/RequestId";
import { RequestIds } from "../request-ids";
import { v1 } from "../schema";
import type { Settings } from "../settings";
import type { CallOptions } from "../types";
import { MESSAGE_BYTES_MAX } from "../wire/frames";
import { Call, type Plan } from "./call";
import { Calls } from "./calls";
import { Cluster } from "./cluster";
import { Discovery } from "./discovery";
import type { RawMethod, Request, Waiting } from "./request";

const LARGE_REQUEST_BYTES = 64 << 10;
/** Ends a write's retries well before the cluster forgets an idle client's outcomes, after 10 minutes. */
const WRITE_MS_MAX = 300_000;
/** How long `close` waits for leases to be released. */
const CLOSE_MS = 1000;
/** The least interval between two of the default warnings. */
const WARNING_INTERVAL_MS = 60_000;
/** The number of different warnings that `warnOnce` reports. */
const WARNED_MAX = 100;

export interface Method<Q, R> extends RawMethod<R> {
  requestSerialize: (request: Q) => Buffer;
}

export type Options = CallOptions & Plan;

/** A server stream whose first message has arrived. */
export interface Stream<T> {
  first: T;
  next(): Promise<T>;
  /** Makes `next` reject with `reason`. */
  cancel(reason?: Error): void;
}

export class Transport {
  readonly cluster: Cluster;
  readonly #discovery: Discovery | undefined;
  readonly #requestIds = new RequestIds();
  readonly #closing = new AbortController();
  readonly #calls = new Calls();
  readonly #tasks = new Set<Promise<unknown>>();
  readonly #warned = new Set<string>();
  #nextWarningAt = 0;
  #isClosed = false;

  constructor(readonly settings: Settings) {
    this.cluster = new Cluster(settings.endpoints, settings.security, this.#calls);
    const source = { list: () => this.#members(), warn: this.warn.bind(this) };
    if (settings.discover) this.#discovery = new Discovery(this.cluster, settings.region, settings.zone, source);
  }

  /** Aborts when `close` is called. Calls work a little longer, for the tasks that `close` waits for. */
  get closing(): AbortSignal {
    return this.#closing.signal;
  }

  request<R>(request: Request<R>, options: Options): Promise<R> {
    return this.#call(options, (call) => this.#send(call, request));
  }

  write<Q extends { requestId?: RequestId | null }, R>(
    method: Method<Q, R>,
    request: Q,
    options: CallOptions,
  ): Promise<R> {
    const timeoutMs = Math.min(timeout(options.timeoutMs ?? this.settings.timeoutMs), WRITE_MS_MAX);
    return this.#call<R>({ signal: options.signal, timeoutMs, need: "leader", isWrite: true }, (call) => {
      const send = (requestId: RequestId) => {
        const body = method.requestSerialize({ ...request, requestId });
        this.#send(call, { method, body, keys: undefined, tracker: undefined });
        return call.result;
      };
      this.#requestIds.use(call, send).catch((error: Error) => call.fail(error));
    });
  }

  stream<Q, R>(method: Method<Q, R>, request: Q, options: Options): Promise<Stream<R>> {
    return this.#call(options, (call) => this.#open(call, method, request));
  }

  /** Makes `close` wait briefly for `task`. */
  track<T>(task: Promise<T>): Promise<T> {
    const settled: Promise<unknown> = task.catch(() => {}).finally(() => this.#tasks.delete(settled));
    this.#tasks.add(settled);
    return task;
  }

  warn(what: string, cause?: unknown): void {
    if (!this.settings.onWarning) {
      if (performance.now() < this.#nextWarningAt) return;
      this.#nextWarningAt = performance.now() + WARNING_INTERVAL_MS;
    }
    this.#emit(what, cause);
  }

  /** Reports a lasting condition. It neither uses nor obeys the rate limit of `warn`. */
  warnOnce(what: string, cause?: unknown): void {
    if (this.#warned.has(what) || this.#warned.size >= WARNED_MAX) return;
    this.#warned.add(what);
    this.#emit(what, cause);
  }

  async close(): Promise<void> {
    this.#closing.abort(closedError());
    const deadline = performance.now() + CLOSE_MS;
    while (this.#tasks.size && performance.now() < deadline) {
      await sleep(deadline - performance.now(), undefined, Promise.all(this.#tasks));
    }
    this.#isClosed = true;
    this.#calls.fail(closedError());
    this.cluster.close();
  }

  #emit(what: string, cause: unknown): void {
    if (this.closing.aborted) return;
    const warning = new Error(cause instanceof Error ? `${what}: ${cause.message}` : what, { cause });
    warning.name = "HoldfastWarning";
    const { onWarning } = this.settings;
    // An exception from the callback must not skip the release of a lease.
    if (onWarning) queueMicrotask(() => onWarning(warning));
    else process.emitWarning(warning);
  }

  #call<T>(options: Options, run: (call: Call<T>) => void, discovery = this.#discovery ?? null): Promise<T> {
    const timeoutMs = timeout(options.timeoutMs ?? this.settings.timeoutMs);
    const call = new Call<T>(this.cluster, this.#calls, options, timeoutMs);
    if (this.#isClosed) call.fail(closedError());
    if (call.hasEnded) return call.result;
    try {
      const prepared = discovery?.prepare(timeoutMs, call);
      if (prepared) prepared.then(() => run(call)).catch((error: Error) => call.fail(error));
      else run(call);
    } catch (error) {
      call.fail(error as Error);
    }
    return call.result;
  }

  #send<R>(call: Call<R>, request: Request<R>): void {
    const { length } = request.body;
    if (length > MESSAGE_BYTES_MAX) {
      const message = `the request has ${length} bytes, and the limit is ${MESSAGE_BYTES_MAX}`;
      throw new HoldfastError("TOO_LARGE", status.RESOURCE_EXHAUSTED, message);
    }
    call.run((connection, attempt) => connection.send(request, attempt, attempt.sentAt), length > LARGE_REQUEST_BYTES);
  }

  #open<Q, R>(call: Call<Stream<R>>, method: Method<Q, R>, request: Q): void {
    const body = method.requestSerialize(request);
    call.run((connection, attempt) => {
      const cancelled = new AbortController();
      const cancel = (reason?: Error) => cancelled.abort(reason);
      // Unlike a unary call, a stream loses nothing by moving to another node.
      const watched: Waiting = {
        deadline: attempt.deadline,
        fellSilent: () => cancel(connectionError(`${connection.address} does not respond`)),
        responseBegan: () => attempt.responseBegan(),
      };
      attempt.transfer = { cancel };
      const messages = connection.rpc.stream(method, body, watched, cancelled.signal);
      const next = async () => (await messages.next()).value;
      next().then(
        (first) => attempt.succeed({ first, next, cancel }),
        (error: Error) => attempt.fail(error),
      );
    });
  }

  async #members() {
    const method = v1.ClusterService.service.WatchMembers;
    const open = (call: Call<Stream<ReturnType<typeof method.responseDeserialize>>>) => this.#open(call, method, {});
    const stream = await this.#call({ need: "local", failFast: true }, open, null);
    stream.cancel();
    return stream.first.members;
  }
}
