/** The entry point: a session that owns the connections. */

import type * as grpc from "@grpc/grpc-js";
import { Loads } from "./load";
import { NearCache } from "./near";
import { describeUnknown, NAMES } from "./options";
import { Reads } from "./reads";
import { Session } from "./session";
import { settings } from "./settings";
import { stubChanges } from "./stub-writes";
import { Transport } from "./transport";
import { Dialer } from "./transport/channel";
import type { ClientOptions } from "./types";

const STUB_KEEPALIVE = { "grpc.keepalive_time_ms": 5000, "grpc.keepalive_timeout_ms": 10_000 };

/** A client of one cluster. Create one and share it. It connects on the first call. */
export class Client extends Session {
  readonly #transport: Transport;
  readonly #reads: Reads;
  readonly #loads: Loads;
  readonly #stubs = new Map<unknown, { stub: grpc.Client; dialer: Dialer }>();

  /** @param endpoints `host:port` addresses in order of preference, as an array or separated by commas. */
  constructor(endpoints: string | readonly string[], options: ClientOptions = {}) {
    const transport = new Transport(settings(endpoints, options));
    const { nearCache } = transport.settings;
    const reads = new Reads(transport, nearCache && new NearCache(nearCache));
    const loads = new Loads(transport, reads);
    super(transport, reads, loads);
    this.#transport = transport;
    this.#reads = reads;
    this.#loads = loads;
    const nested = (name: "tls" | "nearCache") =>
      describeUnknown(name, typeof options[name] === "object" ? (options[name] ?? {}) : {}, NAMES[name]);
    for (const unknown of [describeUnknown("Client", options, NAMES.client), nested("tls"), nested("nearCache")]) {
      if (unknown) transport.warnOnce(unknown);
    }
  }

  /** Returns a separate session on the same connections. It continues from `sessionToken`, if given. */
  session(sessionToken = ""): Session {
    const session = new Session(this.#transport, this.#reads, this.#loads);
    session.observe(sessionToken);
    return session;
  }

  /**
   * Returns the generated stub of a service in `v1`, with the client's TLS settings and token. It connects to the first
   * endpoint that responds, adds no retries, request IDs or session tokens, and is closed with the client.
   */
  stub<T extends grpc.Client>(
    service: new (address: string, credentials: grpc.ChannelCredentials, options?: grpc.ClientOptions) => T,
  ): T {
    this.#transport.closing.throwIfAborted();
    const known = this.#stubs.get(service);
    if (known) return known.stub as T;
    const { endpoints, security } = this.#transport.settings;
    const dialer = new Dialer(endpoints, security, STUB_KEEPALIVE);
    const stub = new service("", dialer, {
      channelOverride: dialer.channel,
      callInvocationTransformer: (call: grpc.CallProperties<unknown, unknown>) => {
        for (const change of stubChanges(call.methodDefinition.path, call.argument)) {
          this.#reads.forget(change);
          this.#loads.closeFlights(change);
        }
        return call;
      },
    });
    this.#stubs.set(service, { stub, dialer });
    return stub;
  }

  /** Ends all watches, releases the leases of running loads, and fails the calls in flight with `CLOSED`. */
  close(): Promise<void> {
    this.#stubs.forEach(({ dialer }) => dialer.close());
    this.#stubs.clear();
    return this.#transport.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
