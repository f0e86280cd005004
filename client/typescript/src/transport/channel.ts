/**
 * gRPC channels whose sockets the client owns.
 *
 * On its own, grpc-js cannot cancel a connection attempt, which then keeps the process alive for minutes, and it does
 * not show whether bytes are arriving. A resolver gives each socket an abort signal, and the credentials count bytes.
 */

import * as grpc from "@grpc/grpc-js";
import { lookup } from "node:dns/promises";
import { setMaxListeners } from "node:events";
import { isIP, type Socket } from "node:net";
import { performance } from "node:perf_hooks";
import { connect, type SecureContext, type TLSSocket } from "node:tls";
import { MESSAGE_BYTES_MAX } from "../wire/frames";

const RESOLVE_INTERVAL_MS = 1000;
const SCHEME = "holdfast";
const DIALER_OPTION = "holdfast.dialer";

export interface Security {
  tls: SecureContext | undefined;
  serverName: string | undefined;
  token: string | undefined;
}

/** The far end of a socket, and the name that it was resolved from. */
export interface Peer {
  ip: string;
  port: number;
  host: string;
}

export class Dialer extends grpc.ChannelCredentials {
  readonly channel: grpc.Channel;
  /** The peer of the latest socket. */
  peer: Peer | undefined;
  /** Whether a call in progress keeps the process alive. */
  keepsProcessAlive = true;
  readonly #addresses: readonly string[];
  readonly #security: Security;
  readonly #closed = new AbortController();
  readonly #sockets = new Set<Socket>();
  /** The host name that each IP address and port was resolved from. */
  readonly #hosts = new Map<string, string>();

  /** The channel connects to the first of `addresses` that responds. */
  constructor(addresses: readonly string[], security: Security, options: grpc.ChannelOptions = {}) {
    super();
    this.#addresses = addresses;
    this.#security = security;
    setMaxListeners(0, this.#closed.signal);
    this.channel = new grpc.Channel(`${SCHEME}:cluster`, this, {
      [DIALER_OPTION]: this,
      "grpc.default_authority": security.serverName ?? addresses[0],
      "grpc.max_receive_message_length": MESSAGE_BYTES_MAX,
      "grpc.initial_reconnect_backoff_ms": 100,
      "grpc.max_reconnect_backoff_ms": 1000,
      "grpc.use_local_subchannel_pool": 1,
      "grpc.enable_http_proxy": 0,
      "grpc.enable_channelz": 0,
      // The default of 64 KiB would cost a round trip for each such part of a value.
      "grpc-node.flow_control_window": 4 << 20,
      ...options,
    });
  }

  /** Changes whenever bytes arrive. */
  get bytesRead(): number {
    return [...this.#sockets].reduce((sum, socket) => sum + socket.bytesRead, 0);
  }

  close(): void {
    this.channel.close();
    this.#closed.abort();
  }

  async resolve(): Promise<grpc.experimental.Endpoint[]> {
    const lookups = this.#addresses.map(async (address) => {
      const { host, port = 0 } = grpc.experimental.splitHostPort(address) ?? { host: address };
      return shuffled(await lookup(host, { all: true })).map((found) => {
        this.#hosts.set(`${found.address} ${port}`, host);
        // grpc-js passes the address to `net.connect` as it is.
        return { addresses: [{ host: found.address, port, signal: this.#closed.signal }] };
      });
    });
    const found = (await Promise.allSettled(lookups)).flatMap((it) => (it.status === "fulfilled" ? it.value : []));
    // Without any address, report the first failure.
    return found.length ? found : (await Promise.all(lookups)).flat();
  }

  override _isSecure(): boolean {
    return this.#security.tls !== undefined;
  }

  override _equals(other: grpc.ChannelCredentials): boolean {
    return other === this;
  }

  override _createSecureConnector(): grpc.experimental.SecureConnector {
    const { token } = this.#security;
    const credentials = token
      ? grpc.credentials.createFromMetadataGenerator((_, done) => {
          done(null, grpc.Metadata.fromHttp2Headers({ authorization: `Bearer ${token}` }));
        })
      : grpc.credentials.createEmpty();
    return {
      connect: async (socket) => ({ socket: this.#detach(await this.#secure(socket)), secure: this._isSecure() }),
      waitForReady: () => Promise.resolve(),
      getCallCredentials: () => credentials,
      destroy() {},
    };
  }

  async #secure(socket: Socket): Promise<Socket> {
    this.#sockets.add(socket);
    socket.on("close", () => this.#sockets.delete(socket)).on("error", () => {});
    this.#closed.signal.throwIfAborted();
    const { remoteAddress: ip = "", remotePort: port = 0 } = socket;
    const host = this.#hosts.get(`${ip} ${port}`) ?? ip;
    if (ip) this.peer = { ip, port, host };
    if (!this.#security.tls) return socket;
    return new Promise((resolve, reject) => {
      const secured = startTls(socket, this.#security, host, "h2");
      secured.on("secureConnect", () => resolve(secured)).on("error", reject);
    });
  }

  /** grpc-js references the socket for as long as it has a call, and has no option against that. */
  #detach(socket: Socket): Socket {
    if (!this.keepsProcessAlive) socket.unref().ref = () => socket;
    return socket;
  }
}

/** The certificate must match the configured name, or else `peerHost`. */
export function startTls(socket: Socket, security: Security, peerHost: string, protocol: string): TLSSocket {
  const host = security.serverName ?? peerHost;
  // SNI does not allow IP addresses.
  return connect({
    socket,
    ALPNProtocols: [protocol],
    secureContext: security.tls,
    host,
    servername: isIP(host) ? undefined : host,
  });
}

export function identity(bytes: Buffer): Buffer {
  return bytes;
}

export function shuffled<T>(items: readonly T[]): T[] {
  const keyed = items.map((item) => ({ item, key: Math.random() }));
  return keyed.sort((a, b) => a.key - b.key).map(({ item }) => item);
}

class Resolver implements grpc.experimental.Resolver {
  #pending: NodeJS.Timeout | undefined;
  #nextAt = 0;

  constructor(
    _target: unknown,
    private readonly listener: grpc.experimental.ResolverListener,
    private readonly options: grpc.ChannelOptions,
  ) {}

  static getDefaultAuthority(): string {
    return SCHEME;
  }

  /** A channel that cannot connect asks again after each result, so the resolver sets the pace. */
  updateResolution(): void {
    const delayMs = this.#nextAt - performance.now();
    const resolve = () => void this.#resolve();
    this.#pending ??= delayMs > 0 ? setTimeout(resolve, delayMs).unref() : setTimeout(resolve);
  }

  /** An idle channel destroys its resolver, and uses it again later. */
  destroy(): void {
    clearTimeout(this.#pending);
    this.#pending = undefined;
  }

  async #resolve(): Promise<void> {
    const { statusOrFromValue, statusOrFromError } = grpc.experimental;
    const pending = this.#pending;
    const endpoints = await (this.options[DIALER_OPTION] as Dialer)
      .resolve()
      .then(statusOrFromValue, ({ message }: Error) =>
        statusOrFromError<never>({ code: grpc.status.UNAVAILABLE, details: message }),
      );
    if (pending !== this.#pending) return;
    this.#pending = undefined;
    this.#nextAt = performance.now() + RESOLVE_INTERVAL_MS;
    this.listener(endpoints, {}, null, "");
  }
}

grpc.experimental.registerResolver(SCHEME, Resolver);
