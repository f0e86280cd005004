import { randomBytes } from "node:crypto";

/** Numbers the writes of one process, which may be concurrent. */
export class RequestIds {
  #client = randomBytes(16);
  #last = 0;
  /** @type {Set<number>} */
  #inFlight = new Set();

  /** Returns the next ID. The cluster refuses writes below `doneBelow`, so that is the oldest one in flight. */
  begin() {
    const [oldest] = this.#inFlight.add(++this.#last);
    return { client: this.#client, seq: this.#last, doneBelow: oldest };
  }

  /**
   * Records that a write will not be sent again.
   * @param {{seq: number}} id
   */
  end(id) {
    this.#inFlight.delete(id.seq);
  }
}
