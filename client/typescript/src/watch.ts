/** A watch that resumes on another node from its last session token. */

import { onAbort, sleep } from "./abort";
import * as convert from "./convert";
import { connectionError, hasReason, isUnavailable } from "./errors";
import type { WatchResponse__Output as Message } from "./generated/holdfast/v1/WatchResponse";
import { cache } from "./schema";
import { parseToken, type SessionToken } from "./token";
import type { Stream, Transport } from "./transport";
import type { Target, Watch, WatchOptions, WatchUpdate } from "./types";

const PROGRESS_INTERVAL = { seconds: 1 };
/** Catches a frozen node behind a proxy that answers health checks. It doubles, so that a slow message can arrive. */
const SILENCE_MS = 10_000;
const RESUME_PAUSE_MS = 50;
const CLOSED = new Error("the watch is closed");

export class Watcher implements Watch {
  readonly #transport: Transport;
  readonly #target: ReturnType<typeof convert.target>;
  readonly #after: Buffer | undefined;
  readonly #ended = new AbortController();
  readonly #updates = this.#run();
  #position: Buffer | undefined;
  #stream!: Stream<Message>;
  #silenceMs = SILENCE_MS;

  constructor(
    transport: Transport,
    private readonly session: SessionToken,
    target: Target,
    private readonly options: WatchOptions,
  ) {
    this.#transport = transport;
    this.#target = convert.target(target);
    this.#after = options.after ? parseToken(options.after) : undefined;
    if (!options.firstState) this.#position = this.#after;
  }

  get sessionToken(): string | undefined {
    return this.#position?.toString("base64url");
  }

  async start(): Promise<this> {
    this.#transport.closing.throwIfAborted();
    const subscriptions = [
      onAbort(this.options.signal, (reason) => this.#ended.abort(reason)),
      onAbort(this.#transport.closing, () => this.close()),
    ];
    onAbort(this.#ended.signal, () => subscriptions.forEach((unsubscribe) => unsubscribe()));
    try {
      await this.#open();
    } catch (error) {
      this.close();
      throw error === CLOSED ? this.#transport.closing.reason : error;
    }
    onAbort(this.#ended.signal, (reason) => this.#stream.cancel(reason));
    return this;
  }

  close(): void {
    this.#ended.abort(CLOSED);
  }

  [Symbol.asyncIterator](): AsyncIterator<WatchUpdate> {
    return {
      next: () => this.#updates.next(),
      // A generator alone would wait for a pending `next` first.
      return: () => (this.close(), this.#updates.return()),
    };
  }

  async *#run(): AsyncGenerator<WatchUpdate, void> {
    try {
      for (;;) {
        try {
          yield* this.#follow();
        } catch (error) {
          await this.#resume(error);
        }
      }
    } catch (error) {
      if (this.#ended.signal.reason !== CLOSED) throw error;
    } finally {
      this.close();
    }
  }

  /** Yields the updates of the current stream until it fails. */
  async *#follow(): AsyncGenerator<WatchUpdate, never> {
    let reset = this.#needsFirstState;
    for (let message = this.#stream.first; ; message = await this.#next(), reset = false) {
      this.#ended.signal.throwIfAborted();
      const { events, token } = message;
      const completesFirstState = this.#needsFirstState && token.length > 0;
      if (token.length) this.#position = token;
      // Later reads must not be older than a reported change. Mere progress is not worth waiting for.
      if (events.length || completesFirstState) this.session.merge(token);
      if (events.length || reset || completesFirstState) {
        yield { events: events.map(convert.event), reset, sessionToken: this.sessionToken };
      }
    }
  }

  get #needsFirstState(): boolean {
    return Boolean(this.options.firstState) && !this.#position;
  }

  async #next(): Promise<Message> {
    const timer = setTimeout(() => {
      this.#silenceMs *= 2;
      this.#stream.cancel(connectionError("the watch has stopped making progress"));
    }, this.#silenceMs);
    return this.#stream.next().finally(() => clearTimeout(timer));
  }

  /** Opens the next stream. It keeps trying for as long as the cluster is unavailable. */
  async #resume(error: unknown): Promise<void> {
    this.#ended.signal.throwIfAborted();
    if (!isUnavailable(error) && !hasReason(error, "COMPACTED")) throw error;
    for (let failures = 0; ;) {
      await sleep(RESUME_PAUSE_MS * (1 + Math.random()), this.#ended.signal);
      try {
        return await this.#open();
      } catch (error) {
        if (hasReason(error, "COMPACTED") && this.options.firstState) {
          this.#position = undefined;
          continue;
        }
        if (!isUnavailable(error)) throw error;
        if (failures++ === 0) this.#transport.warn("a watch is waiting for the cluster", error);
        await sleep(10 * RESUME_PAUSE_MS, this.#ended.signal);
      }
    }
  }

  async #open(): Promise<void> {
    const { withValues, timeoutMs } = this.options;
    const firstState = this.#needsFirstState;
    const request = { ...this.#target, firstState, withValues, progressInterval: PROGRESS_INTERVAL };
    const plan = { signal: this.#ended.signal, timeoutMs, need: "leader" as const };
    // The first state is a read of this session.
    if (firstState && this.#after) this.session.merge(this.#after);
    const { epoch } = this.session;
    try {
      const token = firstState ? this.session.bytes : this.#position;
      this.#stream = await this.#transport.stream(cache.Watch, { ...request, token }, plan);
    } catch (error) {
      if (firstState) this.session.resetIfRefused(error, epoch);
      throw error;
    }
    if (this.#ended.signal.aborted) this.#stream.cancel();
  }
}
