/**
 * A worker thread that sends the renewals which the main thread has missed, because its event loop is blocked.
 *
 * The worker only repeats serialized requests. The main thread learns from its own renewals whether a lease is lost.
 */

import { performance } from "node:perf_hooks";
import { Worker } from "node:worker_threads";
import { onAbort } from "../abort";
import { cache } from "../schema";
import type { Transport } from "../transport";

/** How long the worker outlives the last lease. */
const IDLE_MS = 30_000;
/** The pause before another worker is started after a failure. */
const RESTART_MS = 60_000;

/** The worker's program is text, because bundlers neither follow a path nor keep a function self-contained. */
const PROGRAM = `
const { connect } = require("node:http2");
const { isIP } = require("node:net");
const { checkServerIdentity } = require("node:tls");
const { parentPort, workerData: { path, pem, serverName, token } } = require("node:worker_threads");
const GRACE_MS = 500, TICK_MS = 250, NEXT_NODE_MS = 500, CONNECTION_MS = 5000;

const headers = { ":method": "POST", ":path": path, "content-type": "application/grpc", te: "trailers" };
const options = { ...pem };
if (token) headers.authorization = "Bearer " + token;
if (serverName) {
  headers[":authority"] = serverName;
  options.checkServerIdentity = (_, certificate) => checkServerIdentity(serverName, certificate);
  if (!isIP(serverName)) options.servername = serverName;
}

const leases = new Map();
let addresses = [];
parentPort.on("message", ({ id, lease, nodes }) => {
  if (!lease) return leases.delete(id);
  const now = performance.now();
  leases.set(id, { ...lease, dueAt: now + lease.intervalMs + GRACE_MS, endsAt: now + lease.leftMs });
  addresses = nodes;
});

setInterval(async () => {
  const now = performance.now();
  const due = [...leases.values()].filter(({ dueAt, endsAt }) => dueAt <= now && now < endsAt);
  if (due.length === 0) return;
  for (const lease of due) lease.dueAt = now + lease.intervalMs;
  for (const address of addresses) if (await renew(address, due).catch(() => false)) break;
}, TICK_MS);

// Resolves to whether the node has accepted all requests in time. A slow one may still do so afterwards.
async function renew(address, due) {
  const session = connect((pem ? "https://" : "http://") + address, options).on("error", () => {});
  setTimeout(() => session.destroy(), CONNECTION_MS);
  const statuses = due.map(({ request }) => new Promise((resolve) => {
    const frame = Buffer.concat([Buffer.alloc(5), request]);
    frame.writeUInt32BE(request.length, 1);
    const stream = session.request(headers).on("error", () => {}).on("close", resolve);
    stream.on("trailers", (trailers) => resolve(trailers["grpc-status"])).resume().end(frame);
  }));
  const accepted = Promise.all(statuses).then((all) => (session.close(), all.every((status) => status === "0")));
  return Promise.race([accepted, new Promise((resolve) => setTimeout(resolve, NEXT_NODE_MS))]);
}
`;

export interface Cover {
  /** Reports a renewal by the main thread. */
  postpone(): void;
  end(): void;
}

export class Standby {
  #worker: Worker | undefined;
  #idleTimer: NodeJS.Timeout | undefined;
  #nextStartAt = 0;
  #nextId = 0;
  #covers = 0;

  constructor(private readonly transport: Transport) {
    onAbort(transport.closing, () => this.#stop());
  }

  /** Has the worker send `request` whenever a renewal is overdue, for at most `durationMs`. */
  cover(request: Buffer, intervalMs: number, durationMs: number): Cover {
    const id = this.#nextId++;
    const endsAt = performance.now() + durationMs;
    const postpone = () => {
      // A pooled Buffer would be cloned with its whole pool.
      const lease = { request: new Uint8Array(request), intervalMs, leftMs: endsAt - performance.now() };
      this.#start()?.postMessage({ id, lease, nodes: this.transport.cluster.addresses });
    };
    const end = () => {
      this.#worker?.postMessage({ id });
      if (--this.#covers === 0 && this.#worker) this.#idleTimer = setTimeout(() => this.#stop(), IDLE_MS).unref();
    };
    this.#covers++;
    clearTimeout(this.#idleTimer);
    postpone();
    return { postpone, end };
  }

  #start(): Worker | undefined {
    if (this.#worker || this.transport.closing.aborted || performance.now() < this.#nextStartAt) return this.#worker;
    const { pem, security } = this.transport.settings;
    const workerData = { path: cache.Get.path, pem, serverName: security.serverName, token: security.token };
    try {
      // The application's preloads and flags would also run in the worker.
      const env = { ...process.env, NODE_OPTIONS: "" };
      const worker = new Worker(PROGRAM, { eval: true, execArgv: [], env, workerData });
      worker.on("error", (error) => worker === this.#worker && this.#fail(error)).unref();
      this.#worker = worker;
    } catch (error) {
      this.#fail(error);
    }
    return this.#worker;
  }

  #fail(error: unknown): void {
    this.#stop();
    this.#nextStartAt = performance.now() + RESTART_MS;
    this.transport.warnOnce("without a worker thread, a loader that blocks the event loop can lose its lease", error);
  }

  #stop(): void {
    clearTimeout(this.#idleTimer);
    void this.#worker?.terminate();
    this.#worker = undefined;
  }
}
