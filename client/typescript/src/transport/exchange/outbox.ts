/** Joins the calls of one tick into as few messages as the node's limits allow. */

import { nextTick } from "node:process";
import { encodeCalls, type OutgoingCall } from "../../wire/exchange";

const CALLS_MAX = 1024;
const KEYS_MAX = 8192;
/** Far below the limit. The node can work on one message while the next is on its way. */
const BYTES_MAX = 256 << 10;

export class Outbox {
  #calls: OutgoingCall[] = [];
  #keys = 0;
  #bytes = 0;
  #isScheduled = false;

  constructor(private readonly write: (frame: Buffer) => void) {}

  add(call: OutgoingCall, keys: number): void {
    const isFull = this.#calls.length === CALLS_MAX || this.#keys + keys > KEYS_MAX || this.#bytes > BYTES_MAX;
    if (isFull) this.#flush();
    this.#calls.push(call);
    this.#keys += keys;
    this.#bytes += call.body.length;
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    // A tick follows all pending microtasks, so callers that were answered together send together.
    nextTick(this.#endTick);
  }

  readonly #endTick = (): void => {
    this.#isScheduled = false;
    this.#flush();
  };

  #flush(): void {
    const frame = encodeCalls(this.#calls);
    this.#calls = [];
    this.#keys = this.#bytes = 0;
    this.write(frame);
  }
}
