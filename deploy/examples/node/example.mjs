// Stores each line of standard input in Holdfast, reads it back and watches the changes.
import { Buffer } from "node:buffer";
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import process from "node:process";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import * as grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

/** @import { ProtoGrpcType } from "./types/cache" */
/** @import { CacheServiceClient } from "./types/holdfast/v1/CacheService" */
/** @import { GetResponse__Output } from "./types/holdfast/v1/GetResponse" */
/** @import { SetResponse__Output } from "./types/holdfast/v1/SetResponse" */
/** @import { WatchResponse__Output } from "./types/holdfast/v1/WatchResponse" */

const PREFIX = "example/node/";
const TOKEN = "holdfast-token-bin";

/**
 * Balances calls over all nodes. For a DNS name, use the target "dns:///NAME:7400" instead.
 * @param {string} configPath
 * @param {string} addresses
 * @returns {CacheServiceClient}
 */
function connect(configPath, addresses) {
  const includeDirs = [fileURLToPath(new URL("../../../proto", import.meta.url))];
  const definition = loadSync("holdfast/v1/cache.proto", { includeDirs, longs: String, defaults: true });
  const api = /** @type {ProtoGrpcType} */ (/** @type {unknown} */ (grpc.loadPackageDefinition(definition)));
  return new api.holdfast.v1.CacheService(`ipv4:${addresses}`, grpc.credentials.createInsecure(), {
    "grpc.service_config": readFileSync(configPath, "utf8"),
    "grpc.max_receive_message_length": 10 << 20,
  });
}

/**
 * Runs a unary call, and returns its response and response metadata.
 * @template T
 * @param {(done: grpc.requestCallback<T>) => grpc.ClientUnaryCall} start
 * @returns {Promise<[T, grpc.Metadata]>}
 */
function unary(start) {
  return new Promise((resolve, reject) => {
    let header = new grpc.Metadata();
    const call = start((error, response) => (response ? resolve([response, header]) : reject(error)));
    call.on("metadata", (received) => (header = received));
  });
}

/**
 * Yields the changed keys, after an empty string that marks the start. If its node fails, it resumes on another from the
 * last token.
 * @param {CacheServiceClient} cache
 * @returns {AsyncGenerator<string, never>}
 */
async function* watch(cache) {
  /** @type {Buffer | undefined} */
  let token;
  for (;;) {
    try {
      /** @type {AsyncIterable<WatchResponse__Output>} */
      const stream = cache.watch({ prefix: Buffer.from(PREFIX), token });
      for await (const message of stream) {
        if (!token) yield "";
        for (const event of message.events) yield String(event.key);
        token = message.token;
      }
    } catch (error) {
      if (/** @type {grpc.ServiceError} */ (error).code !== grpc.status.UNAVAILABLE) throw error;
      console.error(`resuming the watch: ${error}`);
    }
    await sleep(200);
  }
}

/** @param {CacheServiceClient} cache */
async function run(cache) {
  const changes = watch(cache);
  await changes.next();

  const client = randomBytes(16);
  let seq = 0;
  /** @type {Buffer | string} */
  let token = Buffer.alloc(0);
  for await (const line of createInterface({ input: process.stdin })) {
    const key = Buffer.from(PREFIX + line);
    seq += 1;
    // The request ID makes gRPC's retries safe: the cluster applies the write once.
    const set = { key, value: Buffer.from(line), requestId: { client, seq, doneBelow: seq } };
    const sent = new grpc.Metadata();
    sent.set(TOKEN, token);
    /** @type {[SetResponse__Output, grpc.Metadata]} */
    const [written, header] = await unary((done) => cache.set(set, sent, done));
    [token] = header.get(TOKEN);
    if (token === undefined) {
      console.error("the node does not merge session tokens; upgrade it");
      token = written.token;
    }

    // With the token, any node returns every write of this session.
    /** @type {[GetResponse__Output, grpc.Metadata]} */
    const [read] = await unary((done) => cache.get({ key, token }, done));
    console.log(`read ${read.answer?.value ?? ""}`);
    console.log(`watched ${(await changes.next()).value}`);
  }
}

if (process.argv.length !== 4) {
  console.error("usage: node example.mjs SERVICE_CONFIG IP:PORT,IP:PORT,...");
  process.exit(1);
}
try {
  await run(connect(process.argv[2], process.argv[3]));
  // The open watch would keep the process alive.
  process.stdout.write("", () => process.exit(0));
} catch (error) {
  const { metadata } = /** @type {Partial<grpc.ServiceError>} */ (error);
  console.error(`${error} (reason ${metadata?.get("holdfast-reason")}, applied ${metadata?.get("holdfast-applied")})`);
  process.exit(1);
}
