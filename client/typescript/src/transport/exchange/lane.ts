/**
 * Keeps an Exchange stream open while calls want one. It tries the upgrade first, and then gRPC.
 * Until one of them has answered, the calls are unary, so a proxy that hangs delays none.
 */

import { performance } from "node:perf_hooks";
import type { Dialer, Security } from "../channel";
import type { Attempt, Request } from "../request";
import { GrpcCarrier, type Carrier, type Receiver } from "./carrier";
import { Stream, type StreamObserver, type StreamOwner } from "./stream";
import { UpgradeCarrier } from "./upgrade";

const OPEN_TIMEOUT_MS = 3000;
/** How long after the start of an opening the reads of a near cache wait for it, since a unary read cannot be kept. */
const TRACKED_WAIT_MS = 100;
/** The least time between two openings. It doubles with each failed upgrade. */
const REOPEN_MS = 250;
const REOPEN_MS_MAX = 60_000;
/**
 * How long calls are unary after a node has failed one through its own fault. If the node is cut off, it closes the
 * connection of a unary call, and a load balancer can choose another.
 */
const FAULT_PAUSE_MS = 1000;

export class Lane implements StreamOwner {
  /** The stream that takes calls. */
  #current: Stream | undefined;
  /** All streams, including those that are opening or draining. */
  readonly #streams = new Set<Stream>();
  #isUpgraded = false;
  #opening: Promise<void> | undefined;
  /** The reads that wait for the opening. */
  #waiting: Set<() => void> | undefined;
  #nextOpenAt = 0;
  #failures = 0;
  #isRetired = false;

  /** @param dialer Tells which of a name's IP addresses has responded. */
  constructor(
    private readonly dialer: Dialer,
    private readonly security: Security,
    private readonly observer: StreamObserver,
    private readonly valueBytesMax: number,
  ) {}

  get isOpen(): boolean {
    return this.#current !== undefined;
  }

  get isIdle(): boolean {
    return this.#streams.size === 0;
  }

  get isSilent(): boolean {
    return this.#streams.values().some((stream) => stream.watchdog.isSilent);
  }

  /** Returns false if the request needs another way. */
  send<T>(field: number, request: Request<T>, attempt: Attempt<T>, now: number): boolean {
    if (!this.#isUpgraded && !this.#opening && !this.#isRetired && now >= this.#nextOpenAt) {
      this.#opening = this.#open(now).finally(() => (this.#opening = undefined));
    }
    if (this.#current?.hasRoom) {
      this.#current.send(field, request, attempt, now);
      return true;
    }
    const waiting = this.#waiting;
    if (!waiting || !request.tracker) return false;
    const resume = () => this.observer.send(request, attempt, performance.now(), this.valueBytesMax === 0);
    waiting.add(resume);
    attempt.transfer = { cancel: () => waiting.delete(resume) };
    return true;
  }

  /** Opens no more streams, and closes each once its calls have ended. */
  retire(): void {
    this.#isRetired = true;
    for (const stream of this.#streams) stream.drain();
  }

  close(): void {
    this.#isRetired = true;
    for (const stream of this.#streams) stream.close();
  }

  drained(stream: Stream, isNodeFault: boolean): void {
    if (stream !== this.#current) return;
    this.#current = undefined;
    this.#isUpgraded = false;
    // A gRPC stream that has worked is replaced soon, however often the upgrade has failed.
    this.#nextOpenAt = Math.min(this.#nextOpenAt, performance.now() + REOPEN_MS);
    if (isNodeFault) this.#nextOpenAt = performance.now() + FAULT_PAUSE_MS;
  }

  closed(stream: Stream): void {
    this.#streams.delete(stream);
    // No health check can end the silence of a closed stream.
    if (stream.watchdog.isSilent) this.observer.retire();
    else if (this.isIdle) this.observer.becameIdle();
  }

  async #open(now: number): Promise<void> {
    const { address } = this.observer;
    const { peer } = this.dialer;
    if (this.#failures === 0) this.#waiting = new Set();
    const timer = setTimeout(() => this.#resumeWaiting(), TRACKED_WAIT_MS).unref();
    if (peer && (await this.#try((receiver) => new UpgradeCarrier(address, peer, this.security, receiver)))) {
      this.#isUpgraded = this.isOpen;
      this.#failures = 0;
      this.#nextOpenAt = Math.max(this.#nextOpenAt, now + REOPEN_MS);
    } else {
      if (!this.#current) await this.#try((receiver) => new GrpcCarrier(address, this.security, receiver));
      this.#nextOpenAt = performance.now() + Math.min(REOPEN_MS * 2 ** ++this.#failures, REOPEN_MS_MAX);
    }
    clearTimeout(timer);
    this.#resumeWaiting();
  }

  /** Returns whether a new stream has become the current one. */
  async #try(connect: (receiver: Receiver) => Carrier): Promise<boolean> {
    if (this.#isRetired) return false;
    const stream = new Stream(connect, this.observer, this, this.valueBytesMax);
    this.#streams.add(stream);
    const timer = setTimeout(() => stream.close(), OPEN_TIMEOUT_MS).unref();
    await stream.opened;
    clearTimeout(timer);
    if (!stream.isOpen) return false;
    const previous = this.#current;
    this.#current = stream;
    previous?.drain();
    return true;
  }

  #resumeWaiting(): void {
    const waiting = this.#waiting;
    this.#waiting = undefined;
    waiting?.forEach((resume) => resume());
  }
}
