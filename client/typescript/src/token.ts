/** Session tokens, merged as `GetRequest.token` in cache.proto describes. */

import { hasReason } from "./errors";
import { Reader, type Uint64 } from "./wire/protobuf";

const FORMAT = 1;
/** Ends some stored tokens of watches, and must not spread to a session. */
const NEAR_CACHE_MARK = 4095;
/** Nodes refuse a token with a higher number in a pair, which would fail all reads of the session. */
const NUMBER_MAX = 4095;
const EMPTY = Buffer.alloc(0);

/** Each state of each session has a stamp of its own. */
let lastStamp = 0;

/** The token of a response. It refers to no buffer, so a near cache can keep it. */
export class Token {
  readonly text: string;
  /** Undefined for an empty token. */
  readonly epoch: Uint64 | undefined;
  /** Numbers and their revisions, in turns. */
  readonly pairs: Uint64[] = [];
  /** The stamps of the latest sessions that merged this token and that it covered. They save repeating that work. */
  mergedInto = 0;
  covered = 0;

  constructor(reader: Reader) {
    this.text = reader.buffer.toString("base64url", reader.at, reader.end);
    if (!reader.hasMore) return;
    if (reader.buffer[reader.at++] !== FORMAT) throw invalid();
    this.epoch = reader.uint64();
    while (reader.hasMore) {
      const number = reader.number();
      if (number > NUMBER_MAX) throw invalid();
      this.pairs.push(number, reader.uint64());
    }
  }
}

export const NO_TOKEN = new Token(new Reader(EMPTY));

export class SessionToken {
  #epoch: Uint64 | undefined;
  readonly #revisions = new Map<number, Uint64>();
  /** The keys of `#revisions` in order, unless that has grown. */
  #numbers: number[] = [];
  /** The encoded token, or undefined after a change. */
  #bytes: Buffer | undefined = EMPTY;
  #stamp = ++lastStamp;
  /** The stamp from which on the token has only grown. */
  #firstStamp = this.#stamp;

  get bytes(): Buffer {
    if (this.#bytes) return this.#bytes;
    if (this.#numbers.length < this.#revisions.size) this.#numbers = [...this.#revisions.keys()].sort((a, b) => a - b);
    const bytes = [FORMAT];
    pushVarint(bytes, this.#epoch!);
    for (const number of this.#numbers) {
      pushVarint(bytes, number);
      pushVarint(bytes, this.#revisions.get(number)!);
    }
    return (this.#bytes = Buffer.from(bytes));
  }

  merge(source: Token | Buffer): void {
    const token = source instanceof Token ? source : decode(source);
    const { epoch, pairs } = token;
    if (token.mergedInto === this.#firstStamp || epoch === undefined || epoch < (this.#epoch ?? 0)) return;
    if (epoch !== this.#epoch) {
      this.#clear();
      this.#epoch = epoch;
      this.#bytes = undefined;
    }
    for (let index = 0; index < pairs.length; index += 2) {
      const number = pairs[index] as number;
      const revision = pairs[index + 1]!;
      if (number === NEAR_CACHE_MARK || revision <= (this.#revisions.get(number) ?? -1)) continue;
      this.#revisions.set(number, revision);
      this.#bytes = undefined;
      this.#stamp = ++lastStamp;
    }
    token.mergedInto = this.#firstStamp;
  }

  /** Returns whether `position` is of the session's epoch, and has reached the session in each shard that it names. */
  isCoveredBy(position: Token): boolean {
    if (position.covered === this.#stamp) return true;
    const { epoch, pairs } = position;
    if (epoch === undefined || epoch !== (this.#epoch ?? epoch)) return false;
    for (let index = 0; index < pairs.length; index += 2) {
      if (pairs[index + 1]! < (this.#revisions.get(pairs[index] as number) ?? 0)) return false;
    }
    position.covered = this.#stamp;
    return true;
  }

  get epoch(): Uint64 | undefined {
    return this.#epoch;
  }

  /**
   * Takes the error of a read that was sent in `epoch`, and returns whether the cluster has refused the token.
   * After a restore, it does so for good, so the session starts afresh.
   */
  resetIfRefused(error: unknown, epoch: Uint64 | undefined): boolean {
    const isRefused = hasReason(error, "TOKEN_EPOCH", "TOKEN_AHEAD");
    if (isRefused && epoch === this.#epoch) this.#clear();
    return isRefused;
  }

  #clear(): void {
    this.#epoch = undefined;
    this.#revisions.clear();
    this.#numbers = [];
    this.#bytes = EMPTY;
    this.#firstStamp = this.#stamp = ++lastStamp;
  }
}

export function parseToken(text: string): Buffer {
  if (typeof text !== "string" || !/^[\w-]*$/.test(text)) throw invalid();
  const token = Buffer.from(text, "base64url");
  if (text && decode(token).epoch === undefined) throw invalid();
  return token;
}

function decode(token: Buffer): Token {
  try {
    return new Token(new Reader(token));
  } catch {
    throw invalid();
  }
}

function pushVarint(bytes: number[], value: Uint64): void {
  for (; typeof value === "bigint" && value > 0x7fn; value >>= 7n) bytes.push(Number(value & 0x7fn) | 0x80);
  for (value = Number(value); value > 0x7f; value = Math.floor(value / 0x80)) bytes.push((value & 0x7f) | 0x80);
  bytes.push(value);
}

function invalid(): TypeError {
  return new TypeError("invalid session token: pass the `sessionToken` of a result, a session or a watch unchanged");
}
