/** The messages of Exchange. Their field numbers are those of cache.proto. */

import { cache } from "../schema";
import { NO_TOKEN, Token } from "../token";
import { PREFIX_BYTES } from "./frames";
import { BYTES, bytesSize, numberSize, Reader, VARINT, Writer } from "./protobuf";
import { NO_REPLICA, readReplica } from "./reads";

/** The field of ExchangeCall for each method's path. */
export const CALL_FIELDS: ReadonlyMap<string, number> = new Map([
  [cache.Get.path, 4],
  [cache.Set.path, 5],
  [cache.Delete.path, 6],
  [cache.Invalidate.path, 7],
  [cache.BatchGet.path, 9],
]);
export const SYNC_FIELD = 10;

export interface OutgoingCall {
  readonly id: number;
  readonly timeoutMs: number;
  readonly field: number;
  readonly body: Buffer;
  readonly isTracked: boolean;
  /** 0 means no limit. */
  readonly valueBytesMax: number;
}

export class Tracking {
  /** The keys, in Latin-1. */
  readonly invalidated: string[] = [];
  readonly invalidatesAll: boolean = false;
  readonly lagMs: number | undefined;
  readonly position = NO_TOKEN;

  constructor(reader: Reader) {
    while (reader.hasMore) {
      const tag = reader.number();
      if (tag === ((1 << 3) | BYTES)) this.invalidated.push(reader.bytes().toString("latin1"));
      else if (tag === ((2 << 3) | VARINT)) this.invalidatesAll = reader.number() > 0;
      else if (tag === ((3 << 3) | VARINT)) this.lagMs = reader.number();
      else if (tag === ((4 << 3) | BYTES)) this.position = new Token(reader.message());
      else reader.skip(tag);
    }
  }
}

/** An ExchangeReply. Its contents stay encoded, since their call may have ended. */
export class Reply {
  readonly id: number = 0;
  /** A `response` is the message that the unary method returns. */
  readonly kind: "response" | "answer" | "error" | "large" = "response";
  readonly contents: Reader | undefined;
  readonly keepMs: number[] | undefined;

  constructor(reader: Reader) {
    while (reader.hasMore) {
      const tag = reader.number();
      const field = tag >>> 3;
      if (tag === ((1 << 3) | VARINT)) this.id = reader.number();
      else if ((tag & 7) === BYTES && field >= 2 && field <= 11 && field !== 8) {
        this.kind = field === 2 ? "error" : field === 3 ? "answer" : "response";
        this.contents = reader.message();
      } else if (tag === ((13 << 3) | BYTES)) {
        for (const packed = reader.message(); packed.hasMore;) (this.keepMs ??= []).push(packed.number());
      } else if (tag === ((13 << 3) | VARINT)) (this.keepMs ??= []).push(reader.number());
      else {
        if (tag === ((12 << 3) | VARINT)) this.kind = "large";
        reader.skip(tag);
      }
    }
  }
}

export class ExchangeResponse {
  readonly replies: Reply[] = [];
  readonly replica = NO_REPLICA;
  readonly token = NO_TOKEN;
  readonly isClosing: boolean = false;
  readonly version: number = 0;
  readonly tracking: Tracking | undefined;

  constructor(bytes: Buffer) {
    for (const reader = new Reader(bytes); reader.hasMore;) {
      const tag = reader.number();
      if (tag === ((1 << 3) | BYTES)) this.replies.push(new Reply(reader.message()));
      else if (tag === ((2 << 3) | BYTES)) this.replica = readReplica(reader.message());
      else if (tag === ((3 << 3) | BYTES)) this.token = new Token(reader.message());
      else if (tag === ((4 << 3) | VARINT)) this.isClosing = reader.number() > 0;
      else if (tag === ((6 << 3) | VARINT)) this.version = reader.number();
      else if (tag === ((7 << 3) | BYTES)) this.tracking = new Tracking(reader.message());
      else reader.skip(tag);
    }
  }
}

/** Returns the frame of an ExchangeRequest. */
export function encodeCalls(calls: readonly OutgoingCall[]): Buffer {
  let size = 0;
  for (const call of calls) size += bytesSize(callSize(call));
  const writer = new Writer(PREFIX_BYTES + size, PREFIX_BYTES);
  writer.buffer[0] = 0;
  writer.buffer.writeUInt32BE(size, 1);
  for (const call of calls) {
    writer.begin(1, callSize(call));
    writer.number(1, call.id);
    writer.number(2, call.timeoutMs);
    writer.begin(call.field, call.body.length);
    writer.raw(call.body);
    if (call.isTracked) writer.number(11, 1);
    if (call.valueBytesMax) writer.number(12, call.valueBytesMax);
  }
  return writer.buffer;
}

function callSize({ id, timeoutMs, body, isTracked, valueBytesMax }: OutgoingCall): number {
  const options = (isTracked ? numberSize(1) : 0) + (valueBytesMax ? numberSize(valueBytesMax) : 0);
  return numberSize(id) + numberSize(timeoutMs) + bytesSize(body.length) + options;
}
