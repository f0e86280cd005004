/** The codec of reads against the generated one, and the parsers against arbitrary bytes. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { v1 } from "../src";
import * as convert from "../src/convert";
import { SessionToken } from "../src/token";
import { CALL_FIELDS, encodeCalls, ExchangeResponse } from "../src/wire/exchange";
import { FrameParser, MESSAGE_BYTES_MAX, PREFIX_BYTES } from "../src/wire/frames";
import { BATCH_GET, encodeRead, GET } from "../src/wire/reads";
import { frame, seededBytes } from "./harness";

const SEED = `HOLDFAST_SEED=${process.env.HOLDFAST_SEED || "0"}`;

class Random {
  readonly #pool = seededBytes(1 << 20);
  #at = 0;

  bytes(length: number): Buffer {
    if (this.#at + length > this.#pool.length) this.#at = this.#at % 997;
    return Buffer.from(this.#pool.subarray(this.#at, (this.#at += length)));
  }

  below(limit: number): number {
    return this.bytes(4).readUInt32BE() % limit;
  }

  /** All lengths of a varint are equally likely. */
  integer(bits: number): string {
    return String(this.bytes(8).readBigUInt64BE() >> BigInt(64 - this.below(bits + 1)));
  }

  maybe<T>(value: T): T | undefined {
    return this.below(3) ? value : undefined;
  }

  answer() {
    return {
      value: this.maybe(this.bytes(this.below(300))),
      state: this.below(8) as 0,
      version: this.integer(53),
      ageMs: this.integer(53),
      ttlMs: this.maybe((this.below(2) ? "-" : "") + this.integer(53)),
      expiresInMs: this.maybe(this.integer(53)),
      refreshDue: !this.below(2),
      refreshing: !this.below(2),
      stored: !this.below(2),
      upstream: this.maybe("origin"),
      lastError: this.maybe({ class: this.below(17) as 0, status: this.below(600), count: this.below(9) }),
      contentType: ["", "text/a", "text/b", "é", "Ã©"][this.below(5)],
    };
  }

  replica() {
    const region = ["", "eu", "us"][this.below(3)];
    return {
      nodeId: this.integer(64),
      region,
      revision: this.integer(64),
      replicaLagMs: this.maybe(this.integer(53)),
      stale: !this.below(2),
    };
  }
}

test("responses decode as the generated code decodes them", () => {
  const random = new Random();
  const token = Buffer.from([1, 1, 0, 7]);
  for (let round = 0; round < 200; round++) {
    const results = Array.from({ length: 1 + random.below(4) }, () => ({ answer: random.answer() }));
    const batch = v1.BatchGetResponse.serialize({ results, replica: random.replica(), token });
    const generated = v1.BatchGetResponse.deserialize(batch);
    const entries = generated.results.map(({ answer }) => ({
      ...convert.entry(answer!),
      verifiedWithinMs: undefined,
      isNear: false,
    }));
    const ours = BATCH_GET.responseDeserialize(batch);
    assert.deepEqual([ours.entries, ours.replica], [entries, convert.replica(generated.replica)], SEED);
    assert.equal(ours.token.text, token.toString("base64url"));
    assert.deepEqual(GET.responseDeserialize(v1.GetResponse.serialize(results[0]!)).entries, [entries[0]], SEED);
  }
});

test("calls encode as the generated code encodes them", () => {
  const random = new Random();
  for (let round = 0; round < 300; round++) {
    const keys = Array.from({ length: 1 + random.below(4) }, () => random.bytes(random.below(200)));
    const token = random.bytes(1 + random.below(200));
    const [id, timeoutMs, valueBytesMax] = [
      1 + random.below(2 ** 30),
      1 + Number(random.integer(31)),
      random.below(3) << 17,
    ];
    const isTracked = !random.below(2);
    const body = encodeRead(keys.map(convert.keyName), token, convert.batchFields({ onBehind: "serve" }));
    const ours = encodeCalls([
      { id, timeoutMs, field: CALL_FIELDS.get(BATCH_GET.path)!, body, isTracked, valueBytesMax },
    ]);
    const batchGet = { keys, token, consistency: "CONSISTENCY_SESSION", onBehind: "ON_BEHIND_SERVE" } as const;
    const generated = v1.ExchangeRequest.serialize({
      calls: [{ id, timeoutMs, batchGet, track: isTracked, valueBytesMax }],
    });
    assert.deepEqual(ours, frame(ours.subarray(PREFIX_BYTES)), SEED);
    assert.deepEqual(
      v1.ExchangeRequest.deserialize(ours.subarray(PREFIX_BYTES)),
      v1.ExchangeRequest.deserialize(generated),
      SEED,
    );
  }
});

test("a token keeps revisions of every size", () => {
  const random = new Random();
  for (let round = 0; round < 300; round++) {
    // The version is the last field, so its varint ends the message.
    const revision = v1.SetResponse.serialize({ version: String(BigInt(random.integer(64)) | 1n) }).subarray(1);
    const bytes = Buffer.concat([Buffer.from([1]), revision, Buffer.from([5]), revision]);
    const token = new SessionToken();
    token.merge(bytes);
    assert.deepEqual(token.bytes, bytes, SEED);
  }
});

test("a damaged message is decoded or refused, and never read past its end", () => {
  const random = new Random();
  const outcomes = { decoded: 0, refused: 0 };
  for (let round = 0; round < 1000; round++) {
    const replies = [
      { id: 1, answer: random.answer(), keepMs: [1, 300] },
      { id: 2, large: 7 },
    ];
    const tracking = { invalidated: [random.bytes(5)], lagMs: 3, position: Buffer.from([1, 1, 0, 7]) };
    const valid = v1.ExchangeResponse.serialize({ replies, replica: random.replica(), tracking });
    const damaged = valid.subarray(0, valid.length - random.below(2) * random.below(valid.length));
    for (let count = random.below(4); count > 0; count--) damaged[random.below(damaged.length)] = random.below(256);
    let decoded;
    try {
      decoded = new ExchangeResponse(damaged);
    } catch (error) {
      assert.match(String(error), /malformed message|invalid session token/, SEED);
      outcomes.refused++;
      continue;
    }
    for (const { contents } of decoded.replies) assert((contents?.end ?? 0) <= damaged.length, SEED);
    outcomes.decoded++;
  }
  assert(outcomes.decoded > 100 && outcomes.refused > 100, `${JSON.stringify(outcomes)} with ${SEED}`);
});

test("frames survive any split of their bytes, and the reuse of its buffer", () => {
  const random = new Random();
  for (let round = 0; round < 300; round++) {
    const sent = Array.from(
      { length: 5 },
      () => [random.bytes(random.below(3) * random.below(300)), !random.below(4)] as const,
    );
    const bytes = Buffer.concat(sent.map(([contents, isTrailers]) => frame(contents, isTrailers ? 0x80 : 0)));
    const received: unknown[] = [];
    const parser = new FrameParser((...parsed) => received.push(parsed));
    const chunk = Buffer.alloc(1000);
    for (let at = 0; at < bytes.length;) {
      const length = bytes.copy(chunk, 0, at, at + 1 + random.below(random.below(2) ? 6 : 900));
      parser.push(chunk, 0, length);
      chunk.fill(0xff);
      at += length;
    }
    assert.deepEqual([received, parser.isWithinFrame], [sent, false], SEED);
  }
});

test("a frame with an unknown flag or a huge length is refused at its prefix", () => {
  const random = new Random();
  const push = (flag: number, length: number) => {
    const prefix = Buffer.from([flag, 0, 0, 0, 0]);
    prefix.writeUInt32BE(length, 1);
    new FrameParser(() => assert.fail("a frame was accepted")).push(prefix, 0, prefix.length);
  };
  for (let flag = 1; flag < 256; flag++) if (flag !== 0x80) assert.throws(() => push(flag, 0), /unknown flag/);
  const lengths = Array.from(
    { length: 100 },
    () => MESSAGE_BYTES_MAX + 1 + random.below(2 ** 32 - MESSAGE_BYTES_MAX - 1),
  );
  for (const length of [MESSAGE_BYTES_MAX + 1, 2 ** 32 - 1, ...lengths])
    assert.throws(() => push(0, length), /limit/, SEED);
  push(0, MESSAGE_BYTES_MAX);
});
