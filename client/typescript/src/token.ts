/** Session tokens, merged as `GetRequest.token` in cache.proto describes. */

import { hasReason } from "./errors";

const FORMAT = 1;
/** Ends some stored tokens of watches, and must not spread to a session. */
const NEAR_CACHE_MARK = 4095n;
/** Nodes refuse a token with a higher number in a pair, which would fail all reads of the session. */
const NUMBER_MAX = 4095n;

export class SessionToken {
  #epoch = 0n;
  readonly #revisions = new Map<bigint, bigint>();
  /** The encoded token, or undefined after a change. */
  #bytes: Buffer | undefined = Buffer.alloc(0);

  get bytes(): Buffer {
    if (this.#bytes) return this.#bytes;
    const bytes = [FORMAT];
    for (let number of [this.#epoch, ...[...this.#revisions].sort(([a], [b]) => Number(a - b)).flat()]) {
      for (; number > 0x7fn; number >>= 7n) bytes.push(Number(number & 0x7fn) | 0x80);
      bytes.push(Number(number));
    }
    return (this.#bytes = Buffer.from(bytes));
  }

  merge(token: Buffer): void {
    const [epoch, ...pairs] = decode(token);
    if (epoch === undefined || epoch < this.#epoch) return;
    if (epoch > this.#epoch) {
      this.#clear();
      this.#epoch = epoch;
      this.#bytes = undefined;
    }
    for (let index = 0; index < pairs.length; index += 2) {
      const [number, revision] = [pairs[index]!, pairs[index + 1]!];
      if (number === NEAR_CACHE_MARK || revision <= (this.#revisions.get(number) ?? -1n)) continue;
      this.#revisions.set(number, revision);
      this.#bytes = undefined;
    }
  }

  /** Sends a read with the token. After a restore, the cluster refuses it for good, so the session starts afresh. */
  async use<T>(read: (token: Buffer) => Promise<T>): Promise<T> {
    const epoch = this.#epoch;
    try {
      return await read(this.bytes);
    } catch (error) {
      if (hasReason(error, "TOKEN_EPOCH", "TOKEN_AHEAD") && epoch === this.#epoch) this.#clear();
      throw error;
    }
  }

  #clear(): void {
    this.#epoch = 0n;
    this.#revisions.clear();
    this.#bytes = Buffer.alloc(0);
  }
}

export function parseToken(text: string): Buffer {
  if (typeof text !== "string" || !/^[\w-]*$/.test(text)) throw invalid();
  const token = Buffer.from(text, "base64url");
  if (text && decode(token).length === 0) throw invalid();
  return token;
}

/** Returns the epoch and the pairs, or nothing for an empty token. */
function decode(token: Buffer): bigint[] {
  const numbers: bigint[] = [];
  let [number, shift] = [0n, 0n];
  for (const byte of token.subarray(1)) {
    number |= BigInt(byte & 0x7f) << shift;
    shift += 7n;
    if (number >> 64n || (numbers.length % 2 === 1 && number > NUMBER_MAX)) throw invalid();
    if (byte >= 0x80) continue;
    numbers.push(number);
    number = shift = 0n;
  }
  if (token.length && (token[0] !== FORMAT || shift || numbers.length % 2 === 0)) throw invalid();
  return numbers;
}

function invalid(): TypeError {
  return new TypeError("invalid session token: pass the `sessionToken` of a result, a session or a watch unchanged");
}
