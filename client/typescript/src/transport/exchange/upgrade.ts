/** Carries an Exchange stream on an upgraded HTTP/1.1 connection, which costs a fraction of gRPC's CPU. */

import { connect, type OnReadOpts, type Socket } from "node:net";
import { FrameParser, PING } from "../../wire/frames";
import { startTls, type Peer, type Security } from "../channel";
import type { Carrier, Receiver } from "./carrier";

const PROTOCOL = "holdfast-exchange";
const HEAD_BYTES_MAX = 64 << 10;
const SWITCHES = /^HTTP\/1\.1 101\b/;
const NAMES_PROTOCOL = new RegExp(`\r\nupgrade:[ \t]*${PROTOCOL}[ \t]*\r\n`, "i");

/** All sockets without TLS read into this buffer. Each is done with it before the next reads. */
const readBuffer = Buffer.allocUnsafeSlow(256 << 10);

export class UpgradeCarrier implements Carrier {
  readonly #tcp: Socket;
  #socket: Socket;
  /** The response so far, or undefined once it has switched protocols. */
  #head: string | undefined = "";
  readonly #frames = new FrameParser((contents, isTrailers) => {
    if (isTrailers) this.receiver.ended(failureIn(contents.toString("latin1")));
    else this.receiver.receive(contents);
  });

  constructor(
    address: string,
    peer: Peer,
    security: Security,
    private readonly receiver: Receiver,
  ) {
    const { tls, token, serverName } = security;
    const lines = ["GET /v1/exchange HTTP/1.1", `Host: ${serverName ?? address}`, "Connection: upgrade"];
    lines.push(`Upgrade: ${PROTOCOL}`, ...(token ? [`Authorization: Bearer ${token}`] : []), "\r\n");
    const request = () => this.#socket.write(lines.join("\r\n"));
    const onread: OnReadOpts = { buffer: readBuffer, callback: (length) => this.#read(readBuffer, length) };
    this.#tcp = connect({ host: peer.ip, port: peer.port, noDelay: true, onread: tls ? undefined : onread });
    this.#socket = this.#observe(this.#tcp).on("connect", () => {
      if (!tls) return request();
      this.#socket = this.#observe(startTls(this.#tcp, security, peer.host, "http/1.1"));
      // The token is sent only once the certificate has been checked.
      this.#socket.on("secureConnect", request).on("data", (chunk: Buffer) => this.#read(chunk, chunk.length));
    });
  }

  get bytesRead(): number {
    return this.#tcp.bytesRead;
  }

  get unsentBytes(): number {
    return this.#socket.writableLength;
  }

  get isArriving(): boolean {
    return this.#frames.isWithinFrame;
  }

  write(frame: Buffer): void {
    this.#socket.write(frame);
  }

  close(): void {
    this.#socket.destroy();
  }

  #observe(socket: Socket): Socket {
    const closed = () => this.receiver.ended("the connection has closed");
    socket.on("error", ({ message }) => this.receiver.ended(message));
    return socket.on("end", closed).on("close", closed).unref();
  }

  #read(chunk: Buffer, length: number): boolean {
    try {
      this.#frames.push(chunk, this.#head === undefined ? 0 : this.#readHead(this.#head, chunk, length), length);
    } catch (error) {
      this.receiver.ended((error as Error).message);
    }
    return true;
  }

  /** Returns how many of the chunk's bytes belong to the response's head. */
  #readHead(earlier: string, chunk: Buffer, length: number): number {
    const text = earlier + chunk.toString("latin1", 0, length);
    const end = text.indexOf("\r\n\r\n");
    if (end < 0) {
      if (text.length > HEAD_BYTES_MAX) throw new Error("the response to the upgrade is too long");
      this.#head = text;
      return length;
    }
    const head = text.slice(0, end + 4);
    if (!SWITCHES.test(head) || !NAMES_PROTOCOL.test(head)) throw new Error("the upgrade was refused");
    this.#head = undefined;
    this.write(PING);
    return head.length - earlier.length;
  }
}

function failureIn(trailers: string): string | undefined {
  const field = (name: string) => new RegExp(`^${name}: *(.*)$`, "m").exec(trailers)?.[1];
  const code = field("grpc-status");
  return code === "0" ? undefined : `the stream ended with status ${code}: ${field("grpc-message") ?? ""}`;
}
