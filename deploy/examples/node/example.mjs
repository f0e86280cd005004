// Stores each line of standard input in Holdfast, reads it back and watches the changes.
import { Buffer } from "node:buffer";
import { readFileSync } from "node:fs";
import { performance } from "node:perf_hooks";
import process from "node:process";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import * as grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";
import { RequestIds } from "./request-ids.mjs";

/** @import { ProtoGrpcType } from "./types/cache" */
/** @import { CacheServiceClient } from "./types/holdfast/v1/CacheService" */
/** @import { GetResponse__Output } from "./types/holdfast/v1/GetResponse" */
/** @import { SetResponse__Output } from "./types/holdfast/v1/SetResponse" */
/** @import { WatchResponse__Output } from "./types/holdfast/v1/WatchResponse" */

const PREFIX = "example/node/";
const TOKEN = "holdfast-token-bin";

// A node that is silent for this long counts as failed. A Get that waits for an upstream needs longer.
const ATTEMPT_TIMEOUT_MS = 1000;
const CALL_TIMEOUT_MS = 15_000;
const RETRY_PAUSE_MS = 100;
// A watch leaves a node that is further behind the leader.
const MAX_LAG_MS = 2000;

const NODE_REASONS = ["NO_LEADER", "NO_QUORUM", "BEHIND", "NOT_READY", "ACCESS_CHANGED", "DEADLINE"];
const { UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, INTERNAL, UNKNOWN } = grpc.status;
const TRANSPORT_CODES = [UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, INTERNAL, UNKNOWN];

/** Holds a channel to all nodes, and replaces it when a node fails. */
class Cluster {
  /**
   * @param {string} configPath
   * @param {string} addresses
   */
  constructor(configPath, addresses) {
    const includeDirs = [fileURLToPath(new URL("../../../proto", import.meta.url))];
    const definition = loadSync("holdfast/v1/cache.proto", { includeDirs, longs: String, defaults: true });
    const api = /** @type {ProtoGrpcType} */ (/** @type {unknown} */ (grpc.loadPackageDefinition(definition)));
    const options = {
      "grpc.service_config": readFileSync(configPath, "utf8"),
      "grpc.max_receive_message_length": 10 << 20,
      "grpc.keepalive_time_ms": 1000,
      "grpc.keepalive_timeout_ms": 2000,
      "grpc.keepalive_permit_without_calls": 1,
      // Otherwise a new channel would share the connections of the one that it replaces.
      "grpc.use_local_subchannel_pool": 1,
    };
    // Balances calls over the nodes that respond. For a DNS name, use the target "dns:///NAME:7400" instead.
    this.open = () => new api.holdfast.v1.CacheService(`ipv4:${addresses}`, grpc.credentials.createInsecure(), options);
    this.cache = this.open();
    this.openedAt = performance.now();
  }

  /**
   * Opens a new channel, at most twice a second. Attempts on the old one may finish.
   * @param {CacheServiceClient} failed
   */
  replace(failed) {
    if (this.cache !== failed || performance.now() - this.openedAt < ATTEMPT_TIMEOUT_MS / 2) return;
    this.cache = this.open();
    this.openedAt = performance.now();
    setTimeout(() => failed.close(), ATTEMPT_TIMEOUT_MS);
  }

  /**
   * Repeats a read, or a write with a request ID, while another node may do better.
   * @template T
   * @param {(cache: CacheServiceClient, options: grpc.CallOptions, done: grpc.requestCallback<T>) =>
   *   grpc.ClientUnaryCall} attempt
   * @returns {Promise<[T, grpc.Metadata]>} The response and its metadata.
   */
  async call(attempt) {
    const deadline = performance.now() + CALL_TIMEOUT_MS;
    for (;;) {
      const { cache } = this;
      try {
        return await new Promise((resolve, reject) => {
          let header = new grpc.Metadata();
          const options = { deadline: Date.now() + ATTEMPT_TIMEOUT_MS };
          const call = attempt(cache, options, (error, reply) => (reply ? resolve([reply, header]) : reject(error)));
          call.on("metadata", (received) => (header = received));
        });
      } catch (error) {
        if (!isNodeFailure(error) || performance.now() > deadline) throw error;
      }
      this.replace(cache);
      await sleep(RETRY_PAUSE_MS);
    }
  }
}

/**
 * Returns whether another node may do better. An error without a reason comes from gRPC or a proxy.
 * @param {unknown} error
 */
function isNodeFailure(error) {
  const { code, metadata } = /** @type {grpc.ServiceError} */ (error);
  const reason = metadata?.get("holdfast-reason")[0];
  return reason ? NODE_REASONS.includes(String(reason)) : TRANSPORT_CODES.includes(code);
}

/**
 * Yields the changed keys, after an empty string that marks the start. If its node fails, it resumes on another from the
 * last token.
 * @param {Cluster} cluster
 * @returns {AsyncGenerator<string, never>}
 */
async function* watch(cluster) {
  /** @type {Buffer | undefined} */
  let token;
  for (;;) {
    const { cache } = cluster;
    const stream = cache.watch({ prefix: Buffer.from(PREFIX), token, progressInterval: { nanos: 250e6 } });
    const cancelIfSilent = () => setTimeout(() => stream.cancel(), ATTEMPT_TIMEOUT_MS);
    let silence = cancelIfSilent();
    try {
      for await (const message of /** @type {AsyncIterable<WatchResponse__Output>} */ (stream)) {
        clearTimeout(silence);
        if (!token) yield "";
        for (const event of message.events) yield String(event.key);
        token = message.token;
        // Leaving the loop would not end the call.
        if (Number(message.replica?.replicaLagMs) > MAX_LAG_MS) stream.cancel();
        silence = cancelIfSilent();
      }
    } catch (error) {
      if (!isNodeFailure(error)) throw error;
      console.error(`resuming the watch: ${error}`);
    } finally {
      clearTimeout(silence);
    }
    cluster.replace(cache);
    await sleep(RETRY_PAUSE_MS);
  }
}

/** @param {Cluster} cluster */
async function run(cluster) {
  // The stream reads ahead, so the watch fails over while a call does.
  const changes = Readable.from(watch(cluster), { highWaterMark: 64 })[Symbol.asyncIterator]();
  await changes.next();

  const ids = new RequestIds();
  /** @type {Buffer | string} */
  let token = Buffer.alloc(0);
  for await (const line of createInterface({ input: process.stdin })) {
    const key = Buffer.from(PREFIX + line);
    // All attempts carry the same request ID, so the cluster applies the write once.
    const set = { key, value: Buffer.from(line), requestId: ids.begin() };
    const sent = new grpc.Metadata();
    sent.set(TOKEN, token);
    /** @type {Promise<[SetResponse__Output, grpc.Metadata]>} */
    const writing = cluster.call((cache, options, done) => cache.set(set, sent, options, done));
    const [written, header] = await writing.finally(() => ids.end(set.requestId));
    [token] = header.get(TOKEN);
    if (token === undefined) {
      console.error("the node does not merge session tokens; upgrade it");
      token = written.token;
    }

    // With the token, any node returns every write of this session.
    /** @type {[GetResponse__Output, grpc.Metadata]} */
    const [read] = await cluster.call((cache, options, done) => cache.get({ key, token }, options, done));
    console.log(`read ${read.answer?.value ?? ""}`);
    console.log(`watched ${(await changes.next()).value}`);
  }
}

if (process.argv.length !== 4) {
  console.error("usage: node example.mjs SERVICE_CONFIG IP:PORT,IP:PORT,...");
  process.exit(1);
}
try {
  await run(new Cluster(process.argv[2], process.argv[3]));
  // The open watch would keep the process alive.
  process.stdout.write("", () => process.exit(0));
} catch (error) {
  const { metadata } = /** @type {Partial<grpc.ServiceError>} */ (error);
  console.error(`${error} (reason ${metadata?.get("holdfast-reason")})`);
  process.exit(1);
}
