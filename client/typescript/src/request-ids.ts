/** The IDs that make a retried write apply at most once. */

import { randomBytes } from "node:crypto";
import { abortable } from "./abort";
import type { RequestId } from "./generated/holdfast/v1/RequestId";

/** The number of outcomes that the cluster keeps for one client. */
const WINDOW = 1024;

export class RequestIds {
  readonly #client = randomBytes(16);
  #next = 1;
  /** The oldest sequence number in flight, or `#next`. */
  #oldest = 1;
  /** The finished sequence numbers above `#oldest`. */
  readonly #finished = new Set<number>();
  readonly #waiting = new Map<number, () => void>();

  /** Runs `write` with a new ID, once that cannot displace the outcome of a write in flight. */
  async use<T>(call: { signal: AbortSignal }, write: (id: RequestId) => Promise<T>): Promise<T> {
    const seq = this.#next++;
    try {
      if (seq >= this.#oldest + WINDOW)
        await abortable(new Promise<void>((go) => this.#waiting.set(seq, go)), call.signal);
      return await write({ client: this.#client, seq, doneBelow: this.#oldest });
    } finally {
      this.#waiting.delete(seq);
      this.#finished.add(seq);
      while (this.#finished.delete(this.#oldest)) this.#waiting.get(this.#oldest++ + WINDOW)?.();
    }
  }
}

/** Returns the ID of a lease request. Repeating the request wins the same lease, and nodes keep no outcome for it. */
export function leaseRequestId(): RequestId {
  return { client: randomBytes(16), seq: 1 };
}
