/** Remembers whether one kind of request has found the cluster unavailable, so that callers need not find out again. */

import { performance } from "node:perf_hooks";
import { onAbort, sleep } from "../abort";
import { hasReason, isNodeFault, isUnavailable } from "../errors";
import type { Transport } from "../transport";
import type { ReadResponse as Response } from "../wire/reads";

/** A request that is given up sooner says nothing about the cluster. */
const SILENCE_MS = 1000;
/** How long a caller waits for its request during an outage. */
const WAIT_MS = 100;

export class Outage {
  #isOngoing = false;
  #isProbing = false;

  /** @param kind Beside a probe, reads are still sent, because the outage may concern only some shards. */
  constructor(
    private readonly transport: Transport,
    private readonly kind: "read" | "lease",
  ) {}

  /**
   * Sends a request, and returns undefined if the cluster is unavailable. During an outage, one request at a time is a
   * probe, which outlasts its caller's wait. Its response then goes to `onLate`.
   */
  attempt(
    send: (signal: AbortSignal | undefined) => Promise<Response>,
    signal: AbortSignal | undefined,
    onLate?: (response: Response) => void,
  ): Promise<Response | undefined> {
    return this.#isOngoing ? this.#probe(send, signal, onLate) : this.#observe(send(signal), signal);
  }

  async #probe(...[send, signal, onLate]: Parameters<Outage["attempt"]>): Promise<Response | undefined> {
    if (this.#isProbing && this.kind === "lease") return undefined;
    const beside = this.#isProbing ? new AbortController() : undefined;
    let request = this.#observe(send(beside?.signal), beside?.signal);
    if (!beside) {
      this.#isProbing = true;
      request = request.finally(() => (this.#isProbing = false));
    }
    let response;
    try {
      response = (await sleep(WAIT_MS, signal, request)) as Response | undefined;
      return response;
    } finally {
      beside?.abort();
      if (!response) request.then((late) => late && onLate?.(late)).catch(() => {});
    }
  }

  async #observe(request: Promise<Response>, signal: AbortSignal | undefined): Promise<Response | undefined> {
    const sentAt = performance.now();
    const giveUp = () => (this.#isOngoing ||= performance.now() - sentAt >= SILENCE_MS);
    const unsubscribe = onAbort(signal, giveUp);
    try {
      const response = await request;
      this.#isOngoing = response.lease?.state === "LEASE_STATE_UNAVAILABLE";
      return response;
    } catch (error) {
      if (signal?.aborted && error === signal.reason) throw error;
      if (hasReason(error, "DEADLINE")) giveUp();
      else this.#isOngoing = isNodeFault(error);
      if (!isUnavailable(error)) throw error;
      this.transport.warn("the cluster is unavailable, so values are not cached", error);
      return undefined;
    } finally {
      unsubscribe();
    }
  }
}
