/** What a call hands to a connection. */

import type { Tracking } from "../wire/exchange";
import type { ReadResponse } from "../wire/reads";

export interface RawMethod<T> {
  path: string;
  responseDeserialize: (bytes: Buffer) => T;
}

/** A request with one response. It may travel as a unary call or on an Exchange stream. */
export interface Request<T> {
  method: RawMethod<T>;
  body: Buffer;
  /** The keys of a read, in Latin-1. Its response is a `ReadResponse`. */
  keys: readonly string[] | undefined;
  /** Set for a read whose results are to be kept. */
  tracker: Tracker | undefined;
}

/** A caller that waits for a node. Times are on the clock of `performance.now`. */
export interface Waiting {
  readonly deadline: number;
  /** Reports that the node has stopped responding. The request goes on. */
  fellSilent(): void;
  /** Reports that the node has the response, so that another attempt would be no faster. */
  responseBegan(): void;
}

/** One try of a call on one node. */
export interface Attempt<T> extends Waiting {
  readonly sentAt: number;
  /** Set by whatever carries the attempt at present. */
  transfer: Cancellable | undefined;
  succeed(response: T): void;
  fail(error: Error): void;
  /** Reports that the request is sent again, although its first copy may have arrived. */
  repeated(): void;
}

export interface Cancellable {
  /** Whether a message is arriving that may be the response. */
  readonly isArriving?: boolean;
  cancel(): void;
}

/** A request that is on the wire. */
export interface Transfer {
  /** Undefined if no caller waits for it. */
  readonly attempt: Waiting | undefined;
  readonly bytes: number;
  /** Whether a quiet node delays no call. */
  readonly isBackground: boolean;
}

/** Keeps the results of reads: the near cache. */
export interface Tracker {
  subscribe(stream: Syncer): Subscription;
}

export interface Syncer {
  readonly isSyncing: boolean;
  /** Asks for a new proof, and reports the keys that had a hit. */
  sync(keys: readonly string[]): void;
}

/** Receives what one stream says about its tracked keys. */
export interface Subscription {
  /** Begins each message. */
  update(tracking: Tracking | undefined): void;
  /** Follows for each of the message's replies. */
  answered(sentAt: number): void;
  /** Follows for each tracked read. It has no response if it failed or was too large. */
  keep(keys: readonly string[], response: ReadResponse | undefined, keepMs: readonly number[], sentAt: number): void;
  end(): void;
}
