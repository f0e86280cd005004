/** What carries the messages of an Exchange stream, and the carrier that uses gRPC. */

import * as grpc from "@grpc/grpc-js";
import { cache } from "../../schema";
import { PING, PREFIX_BYTES } from "../../wire/frames";
import { Dialer, identity, type Security } from "../channel";

/** A carrier sends the first, empty message itself. Once it has connected, it does not keep the process alive. */
export interface Carrier {
  /** Changes whenever bytes arrive. */
  readonly bytesRead: number;
  readonly unsentBytes: number;
  /** Whether a message is known to have arrived in part. */
  readonly isArriving: boolean;
  write(frame: Buffer): void;
  close(): void;
}

export interface Receiver {
  /** Takes a message, and keeps its bytes. */
  receive(message: Buffer): void;
  /** Without a `failure`, the node has ended the stream in order. Only the first call counts. */
  ended(failure?: string): void;
}

/** Has a channel of its own, so that large unary calls do not delay the stream. */
export class GrpcCarrier implements Carrier {
  unsentBytes = 0;
  readonly isArriving = false;
  readonly #dialer: Dialer;
  readonly #call: grpc.ClientDuplexStream<Buffer, Buffer>;

  constructor(address: string, security: Security, receiver: Receiver) {
    this.#dialer = new Dialer([address], security);
    this.#dialer.keepsProcessAlive = false;
    const client = new grpc.Client("", this.#dialer, { channelOverride: this.#dialer.channel });
    this.#call = client.makeBidiStreamRequest(cache.Exchange.path, identity, identity);
    this.#call.on("data", (message: Buffer) => receiver.receive(message));
    this.#call.on("error", ({ message }: Error) => receiver.ended(message)).on("end", () => receiver.ended());
    this.write(PING);
  }

  get bytesRead(): number {
    return this.#dialer.bytesRead;
  }

  write(frame: Buffer): void {
    this.unsentBytes += frame.length;
    this.#call.write(frame.subarray(PREFIX_BYTES), () => (this.unsentBytes -= frame.length));
  }

  close(): void {
    this.#call.cancel();
    this.#dialer.close();
  }
}
