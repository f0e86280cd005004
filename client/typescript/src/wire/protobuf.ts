/**
 * Protobuf's primitives, for the messages of reads. The generated code builds two objects for each message and a string
 * for each 64-bit integer, which costs more than the rest of a call.
 */

/** An exact 64-bit integer. It is a `bigint` only if no `number` can hold it, so `===` and `<` work on any two. */
export type Uint64 = number | bigint;

/** The wire types. A field's tag is `(number << 3) | type`. */
export const VARINT = 0;
export const BYTES = 2;
const FIXED64 = 1;
const FIXED32 = 5;

/** Reads the bytes from `at` to `end`, and throws rather than pass that. */
export class Reader {
  constructor(
    readonly buffer: Buffer,
    public at = 0,
    readonly end = buffer.length,
  ) {}

  get hasMore(): boolean {
    return this.at < this.end;
  }

  /** Rounds a value above 2^53. */
  number(): number {
    let byte = this.#byte();
    if (byte < 0x80) return byte;
    let value = byte & 0x7f;
    // Integer arithmetic keeps the common values out of heap numbers.
    for (let shift = 7; shift < 28; shift += 7) {
      byte = this.#byte();
      value |= (byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
    for (let scale = 2 ** 28; scale < 2 ** 64; scale *= 0x80) {
      byte = this.#byte();
      value += (byte & 0x7f) * scale;
      if (byte < 0x80) return value;
    }
    throw malformed();
  }

  uint64(): Uint64 {
    const start = this.at;
    const rounded = this.number();
    if (rounded <= Number.MAX_SAFE_INTEGER) return rounded;
    let value = 0n;
    for (let at = this.at - 1; at >= start; at--) value = (value << 7n) | BigInt(this.buffer[at]! & 0x7f);
    if (value >> 64n) throw malformed();
    return value;
  }

  signed(): number {
    const value = this.uint64();
    return typeof value === "number" ? value : Number(BigInt.asIntN(64, value));
  }

  /** Passes a field with a length, and returns where its contents start. They end at `at`. */
  span(): number {
    const length = this.number();
    return this.#advance(length);
  }

  message(): Reader {
    const start = this.span();
    return new Reader(this.buffer, start, this.at);
  }

  /** Returns a view, not a copy. */
  bytes(): Buffer {
    const start = this.span();
    return this.buffer.subarray(start, this.at);
  }

  /** Returns a view of the unread bytes. */
  rest(): Buffer {
    return this.buffer.subarray(this.at, this.end);
  }

  /** Reads a string. If it equals `likely`, that saves decoding it. */
  string(likely: string): string {
    const start = this.span();
    let isSame = this.at - start === likely.length;
    for (let index = 0; isSame && index < likely.length; index++) {
      const byte = this.buffer[start + index]!;
      isSame = byte < 0x80 && byte === likely.charCodeAt(index);
    }
    return isSame ? likely : this.buffer.toString("utf8", start, this.at);
  }

  skip(tag: number): void {
    const type = tag & 7;
    if (type === VARINT) this.number();
    else if (type === BYTES) this.span();
    else if (type === FIXED64) this.#advance(8);
    else if (type === FIXED32) this.#advance(4);
    else throw malformed();
  }

  #byte(): number {
    if (this.at >= this.end) throw malformed();
    return this.buffer[this.at++]!;
  }

  #advance(length: number): number {
    const start = this.at;
    if (length > this.end - start) throw malformed();
    this.at += length;
    return start;
  }
}

/** Fills a buffer whose size is known. Field numbers are below 16, and integers below 2^32. */
export class Writer {
  readonly buffer: Buffer;

  constructor(
    size: number,
    private at = 0,
  ) {
    this.buffer = Buffer.allocUnsafe(size);
  }

  number(field: number, value: number): void {
    this.#head((field << 3) | VARINT, value);
  }

  /** Begins a field whose `length` bytes must follow. */
  begin(field: number, length: number): void {
    this.#head((field << 3) | BYTES, length);
  }

  raw(bytes: Uint8Array): void {
    this.buffer.set(bytes, this.at);
    this.at += bytes.length;
  }

  latin1(text: string): void {
    const { buffer, at } = this;
    for (let index = 0; index < text.length; index++) buffer[at + index] = text.charCodeAt(index);
    this.at += text.length;
  }

  #head(tag: number, value: number): void {
    const { buffer } = this;
    buffer[this.at++] = tag;
    for (; value > 0x7f; value >>>= 7) buffer[this.at++] = value | 0x80;
    buffer[this.at++] = value;
  }
}

/** Returns the size of an integer field. */
export function numberSize(value: number): number {
  let size = 2;
  for (; value > 0x7f; value >>>= 7) size++;
  return size;
}

/** Returns the size of a field with `length` bytes of contents. */
export function bytesSize(length: number): number {
  return numberSize(length) + length;
}

export function malformed(): Error {
  return new Error("malformed message");
}
