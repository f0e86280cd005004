/** One Exchange stream: it matches replies to calls, and decides what its end means for them. */

import { performance } from "node:perf_hooks";
import { connectionError, isNodeFault } from "../../errors";
import { ExchangeResponse, SYNC_FIELD, type OutgoingCall, type Reply } from "../../wire/exchange";
import { PING } from "../../wire/frames";
import { malformed } from "../../wire/protobuf";
import { encodeRead, KEYS_MAX, readAnswer, readError, ReadResponse } from "../../wire/reads";
import type { Attempt, Cancellable, Request, Subscription, Syncer, Transfer } from "../request";
import type { LinkObserver } from "../rpc";
import { Watchdog, type Watched } from "../watchdog";
import type { Carrier, Receiver } from "./carrier";
import { Outbox } from "./outbox";

/** A node of version 0 cannot hold back a large value, which would then delay all other calls. */
const VERSION_MIN = 1;
/** After this time without a call, a broken stream says nothing about the node. */
const IDLE_MS = 1000;
/** Bounds the memory of requests that a slow link has not taken. They cannot be cancelled. */
const UNSENT_BYTES_MAX = 4 << 20;
const ID_MAX = 2 ** 30 - 1;
const SYNC = { path: "", responseDeserialize: () => undefined };

export interface StreamObserver extends LinkObserver {
  /** Sends a request that a stream has handed back. */
  send<T>(request: Request<T>, attempt: Attempt<T>, now: number, hasLargeResponse?: boolean): void;
}

export interface StreamOwner {
  /** The stream takes no more calls. With `isNodeFault`, its node could not serve a call that another might. */
  drained(stream: Stream, isNodeFault: boolean): void;
  closed(stream: Stream): void;
}

class StreamCall implements Cancellable, OutgoingCall, Transfer {
  constructor(
    private readonly stream: Stream,
    readonly id: number,
    readonly field: number,
    readonly request: Request<unknown>,
    readonly attempt: Attempt<unknown> | undefined,
    readonly sentAt: number,
  ) {}

  get timeoutMs(): number {
    return this.attempt ? Math.max(Math.ceil(this.attempt.deadline - this.sentAt), 1) : 0;
  }

  get body(): Buffer {
    return this.request.body;
  }

  get bytes(): number {
    return this.request.body.length;
  }

  get isTracked(): boolean {
    return this.request.tracker !== undefined;
  }

  get valueBytesMax(): number {
    return this.attempt && this.request.keys ? this.stream.valueBytesMax : 0;
  }

  get isBackground(): boolean {
    return !this.attempt;
  }

  get isArriving(): boolean {
    return this.stream.carrier.isArriving;
  }

  cancel(): void {
    this.stream.cancel(this);
  }
}

export class Stream implements Receiver, Syncer, Watched {
  readonly carrier: Carrier;
  readonly watchdog: Watchdog;
  /** Resolves to whether the node has answered the first message. */
  readonly opened: Promise<boolean>;
  #state: "opening" | "open" | "draining" | "closed" = "opening";
  #settleOpened!: (isOpen: boolean) => void;
  readonly #calls = new Map<number, StreamCall>();
  readonly #outbox = new Outbox((frame) => this.#state !== "closed" && this.carrier.write(frame));
  #lastId = 0;
  #lastSentAt = performance.now();
  /** Whether the calls in flight are the first after a pause, and none has been answered. */
  #wasIdle = false;
  #syncs = 0;
  #subscription: Subscription | undefined;

  /** @param valueBytesMax Reads of more bytes are handed back. 0 means no limit. */
  constructor(
    connect: (receiver: Receiver) => Carrier,
    private readonly observer: StreamObserver,
    private readonly owner: StreamOwner,
    readonly valueBytesMax: number,
  ) {
    this.opened = new Promise((resolve) => (this.#settleOpened = resolve));
    this.watchdog = new Watchdog(this, observer);
    this.carrier = connect(this);
  }

  get isOpen(): boolean {
    return this.#state === "open";
  }

  get hasRoom(): boolean {
    return this.carrier.unsentBytes < UNSENT_BYTES_MAX;
  }

  get isSyncing(): boolean {
    return this.#syncs > 0;
  }

  get bytesRead(): number {
    return this.carrier.bytesRead;
  }

  get transfers(): Transfer[] {
    return [...this.#calls.values()];
  }

  /** The stream must be open. */
  send(field: number, request: Request<unknown>, attempt: Attempt<unknown> | undefined, now: number): void {
    do this.#lastId = (this.#lastId % ID_MAX) + 1;
    while (this.#calls.has(this.#lastId));
    const call = new StreamCall(this, this.#lastId, field, request, attempt, now);
    if (attempt) attempt.transfer = call;
    if (request.tracker) this.#subscription ??= request.tracker.subscribe(this);
    if (this.#calls.size === 0) this.#wasIdle = now - this.#lastSentAt > IDLE_MS;
    this.#lastSentAt = now;
    this.#calls.set(call.id, call);
    this.#outbox.add(call, request.keys?.length ?? 0);
    this.watchdog.start();
  }

  sync(hits: readonly string[]): void {
    for (let start = 0; start === 0 || start < hits.length; start += KEYS_MAX) {
      const keys = hits.slice(start, start + KEYS_MAX);
      this.#syncs++;
      this.send(
        SYNC_FIELD,
        { method: SYNC, body: encodeRead(keys), keys, tracker: undefined },
        undefined,
        performance.now(),
      );
    }
  }

  sendCheck(): void {
    this.carrier.write(PING);
  }

  /** The node still replies, and that reply is ignored. */
  cancel(call: StreamCall): void {
    if (!this.#calls.delete(call.id)) return;
    this.#closeIfDrained();
    // Calls with short timeouts end before the watchdog looks.
    this.watchdog.check();
  }

  /**
   * Takes no more calls, and closes once those in flight have ended. It does not close its own side sooner, because some
   * proxies then drop the replies.
   */
  drain(isNodeFault = false): void {
    if (this.#state === "opening") return this.close();
    this.#stopTakingCalls(isNodeFault);
    this.#closeIfDrained();
  }

  /** Forgets the calls in flight. */
  close(): void {
    if (this.#state === "closed") return;
    this.#stopTakingCalls(false);
    this.#state = "closed";
    this.#calls.clear();
    this.#settleOpened(false);
    this.watchdog.stop();
    this.carrier.close();
    this.owner.closed(this);
  }

  receive(bytes: Buffer): void {
    if (this.#state === "closed") return;
    try {
      const message = new ExchangeResponse(bytes);
      if (this.#state === "opening") return this.#open(message);
      this.#subscription?.update(message.tracking);
      if (message.isClosing) this.#stopTakingCalls(false);
      for (const reply of message.replies) this.#deliver(reply, message);
      if (message.version) {
        this.watchdog.checked();
        this.observer.responded();
      }
      this.#closeIfDrained();
    } catch (error) {
      this.ended(`invalid response: ${(error as Error).message}`);
    }
  }

  ended(failure?: string): void {
    const calls = [...this.#calls.values()].filter(({ attempt }) => attempt);
    // After an orderly end, the node has begun none of the unanswered calls.
    if (failure === undefined || this.#wasIdle || calls.length === 0) {
      this.#stopTakingCalls(false);
      for (const { request, attempt } of calls) {
        if (failure !== undefined) attempt!.repeated();
        this.observer.send(request, attempt!, performance.now(), this.valueBytesMax === 0);
      }
      return this.close();
    }
    const error = connectionError(`${this.observer.address}: ${failure}`);
    this.close();
    this.observer.broke(error);
    for (const { attempt } of calls) attempt!.fail(error);
  }

  #open({ version, isClosing }: ExchangeResponse): void {
    if (version < VERSION_MIN || isClosing) return this.close();
    this.#state = "open";
    this.#settleOpened(true);
  }

  #deliver(reply: Reply, message: ExchangeResponse): void {
    const call = this.#calls.get(reply.id);
    if (!call) return;
    const { request, attempt, sentAt } = call;
    // A call whose reply cannot be decoded stays in the map, and fails with the stream.
    const result = decode(reply, message, request);
    this.#calls.delete(reply.id);
    this.#wasIdle = false;
    this.#subscription?.answered(sentAt);
    if (request.tracker) {
      const response = result instanceof ReadResponse ? result : undefined;
      this.#subscription?.keep(request.keys!, response, reply.keepMs ?? [], sentAt);
    }
    if (!attempt) this.#syncs--;
    else if (reply.kind === "large") {
      attempt.responseBegan();
      this.observer.send(request, attempt, performance.now(), true);
    } else if (reply.kind === "error") {
      if (isNodeFault(result)) this.#stopTakingCalls(true);
      attempt.fail(result as Error);
    } else attempt.succeed(result);
  }

  #stopTakingCalls(isNodeFault: boolean): void {
    if (this.#state !== "open") return;
    this.#state = "draining";
    this.#subscription?.end();
    this.#subscription = undefined;
    for (const call of this.#calls.values()) if (!call.attempt) this.#calls.delete(call.id);
    this.owner.drained(this, isNodeFault);
  }

  #closeIfDrained(): void {
    if (this.#state === "draining" && this.#calls.size === 0) this.close();
  }
}

function decode({ kind, contents }: Reply, { replica, token }: ExchangeResponse, request: Request<unknown>): unknown {
  if (kind === "large") return undefined;
  if (!contents) throw malformed();
  if (kind === "error") return readError(contents);
  if (kind === "response") return request.method.responseDeserialize(contents.rest());
  const response = new ReadResponse([], replica, token);
  readAnswer(contents, response);
  return response;
}
