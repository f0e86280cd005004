/** The frames of an upgraded connection: a flag, a length of four bytes, and the contents. */

export const MESSAGE_BYTES_MAX = 10 << 20;
export const PREFIX_BYTES = 5;
/** The frame of an empty message, which the node answers at once. */
export const PING = Buffer.alloc(PREFIX_BYTES);
const TRAILERS_FLAG = 0x80;

export class FrameParser {
  #prefixBytes = 0;
  #isTrailers = false;
  #length = 0;
  #contents: Buffer | undefined;
  #filled = 0;

  constructor(private readonly onFrame: (contents: Buffer, isTrailers: boolean) => void) {}

  /** Whether a frame has arrived only in part. */
  get isWithinFrame(): boolean {
    return this.#prefixBytes > 0;
  }

  /** Takes the next bytes, and keeps no reference to `chunk`. Throws on an invalid prefix. */
  push(chunk: Buffer, at: number, end: number): void {
    while (at < end) {
      if (!this.#contents) this.#addToPrefix(chunk[at++]!);
      const contents = this.#contents;
      if (!contents) continue;
      const copied = chunk.copy(contents, this.#filled, at, end);
      at += copied;
      this.#filled += copied;
      if (this.#filled < contents.length) return;
      this.#contents = undefined;
      this.#prefixBytes = this.#length = this.#filled = 0;
      this.onFrame(contents, this.#isTrailers);
    }
  }

  #addToPrefix(byte: number): void {
    if (this.#prefixBytes++ === 0) {
      if (byte !== 0 && byte !== TRAILERS_FLAG) throw new Error(`a frame has the unknown flag ${byte}`);
      this.#isTrailers = byte === TRAILERS_FLAG;
      return;
    }
    this.#length = this.#length * 256 + byte;
    if (this.#prefixBytes < PREFIX_BYTES) return;
    if (this.#length > MESSAGE_BYTES_MAX) {
      throw new Error(`a frame has ${this.#length} bytes, and the limit is ${MESSAGE_BYTES_MAX}`);
    }
    this.#contents = Buffer.allocUnsafe(this.#length);
  }
}
