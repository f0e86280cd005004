/** The requests and responses of Get and BatchGet. Their field numbers are those of cache.proto. */

import { lastError } from "../convert";
import { fromKeyError, type HoldfastError } from "../errors";
import type { LastError__Output as LastError } from "../generated/holdfast/v1/LastError";
import type { Lease__Output as Lease } from "../generated/holdfast/v1/Lease";
import { cache, v1 } from "../schema";
import { NO_TOKEN, Token } from "../token";
import type { Entry, ReadEntry, Replica } from "../types";
import { BYTES, bytesSize, malformed, Reader, VARINT, Writer } from "./protobuf";

/** The most keys of a batch or a sync. */
export const KEYS_MAX = 1000;
export const NO_REPLICA: Replica = { nodeId: "0", region: "", lagMs: undefined, stale: false };

const STATES = ["unspecified", "fresh", "stale", "stale_on_error", "negative", "placeholder", "miss"];
let lastContentType = "";
let lastRegion = "";

/** The response to a Get or a BatchGet. Its replica and token may be shared with other responses. */
export class ReadResponse {
  lease: Lease | undefined;
  /** The whole of a Get's `lastError`. */
  lastError: LastError | undefined;

  constructor(
    readonly entries: (ReadEntry | HoldfastError)[],
    public replica: Replica,
    public token: Token,
  ) {}

  /** The result of a Get. */
  get entry(): ReadEntry {
    return this.entries[0] as ReadEntry;
  }
}

export const GET = { path: cache.Get.path, responseDeserialize: (bytes: Buffer) => readResponse(bytes, false) };
export const BATCH_GET = {
  path: cache.BatchGet.path,
  responseDeserialize: (bytes: Buffer) => readResponse(bytes, true),
};

/**
 * Encodes a GetRequest, a BatchGetRequest or a SyncRequest, which number their keys and tokens alike.
 * @param keys In Latin-1.
 * @param fields The other fields, encoded.
 */
export function encodeRead(keys: readonly string[], token?: Buffer, fields?: Buffer): Buffer {
  let size = (token ? bytesSize(token.length) : 0) + (fields?.length ?? 0);
  for (const key of keys) size += bytesSize(key.length);
  const writer = new Writer(size);
  for (const key of keys) {
    writer.begin(1, key.length);
    writer.latin1(key);
  }
  if (token) {
    writer.begin(3, token.length);
    writer.raw(token);
  }
  if (fields) writer.raw(fields);
  return writer.buffer;
}

/** Adds an Answer to `response`. */
export function readAnswer(reader: Reader, response: ReadResponse): void {
  const entry: ReadEntry = {
    value: undefined,
    state: STATES[0] as Entry["state"],
    version: 0,
    ageMs: 0,
    ttlMs: undefined,
    expiresInMs: undefined,
    refreshDue: false,
    refreshing: false,
    stored: false,
    contentType: "",
    lastError: undefined,
    verifiedWithinMs: undefined,
    isNear: false,
  };
  while (reader.hasMore) {
    const tag = reader.number();
    if (tag === ((1 << 3) | BYTES)) entry.value = reader.bytes();
    else if (tag === ((5 << 3) | VARINT)) entry.ttlMs = reader.signed();
    else if ((tag & 7) === VARINT) {
      // V8 inlines each such read, so a single one compiles much sooner.
      const number = reader.number();
      const field = tag >>> 3;
      if (field === 2) entry.state = stateName(number);
      else if (field === 3) entry.version = number;
      else if (field === 4) entry.ageMs = number;
      else if (field === 6) entry.expiresInMs = number;
      else if (field === 7) entry.refreshDue = number > 0;
      else if (field === 8) entry.refreshing = number > 0;
      else if (field === 9) entry.stored = number > 0;
    } else if (tag === ((11 << 3) | BYTES)) {
      response.lastError = v1.LastError.deserialize(reader.bytes());
      entry.lastError = lastError(response.lastError);
    } else if (tag === ((12 << 3) | BYTES)) entry.contentType = lastContentType = reader.string(lastContentType);
    else reader.skip(tag);
  }
  response.entries.push(entry);
}

export function readReplica(reader: Reader): Replica {
  const replica = { ...NO_REPLICA };
  while (reader.hasMore) {
    const tag = reader.number();
    if (tag === ((1 << 3) | VARINT)) replica.nodeId = String(reader.uint64());
    else if (tag === ((2 << 3) | BYTES)) replica.region = lastRegion = reader.string(lastRegion);
    else if (tag === ((5 << 3) | VARINT)) replica.lagMs = reader.number();
    else if (tag === ((6 << 3) | VARINT)) replica.stale = reader.number() > 0;
    else reader.skip(tag);
  }
  return replica;
}

export function readError(reader: Reader): HoldfastError {
  return fromKeyError(v1.KeyError.deserialize(reader.rest()));
}

function readResponse(bytes: Buffer, isBatch: boolean): ReadResponse {
  const reader = new Reader(bytes);
  const response = new ReadResponse([], NO_REPLICA, NO_TOKEN);
  while (reader.hasMore) {
    const tag = reader.number();
    if (tag === ((1 << 3) | BYTES)) (isBatch ? readBatchResult : readAnswer)(reader.message(), response);
    else if (tag === ((2 << 3) | BYTES)) response.replica = readReplica(reader.message());
    else if (tag === ((3 << 3) | BYTES)) response.token = new Token(reader.message());
    else if (tag === ((4 << 3) | BYTES) && !isBatch) response.lease = v1.Lease.deserialize(reader.bytes());
    else reader.skip(tag);
  }
  // The response to a renewal has no answer.
  if (!isBatch && response.entries.length === 0) readAnswer(reader, response);
  return response;
}

function readBatchResult(reader: Reader, response: ReadResponse): void {
  const count = response.entries.length;
  while (reader.hasMore) {
    const tag = reader.number();
    if (tag === ((1 << 3) | BYTES)) readAnswer(reader.message(), response);
    else if (tag === ((2 << 3) | BYTES)) response.entries.push(readError(reader.message()));
    else reader.skip(tag);
  }
  if (response.entries.length !== count + 1) throw malformed();
}

/** A state that a newer node has added is named by its number. */
function stateName(state: number): Entry["state"] {
  return (STATES[state] ?? String(state)) as Entry["state"];
}
