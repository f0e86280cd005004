// The Node.js application of the benchmark; see ../compare/parts/libraries/application.py.
// The first argument is the directory of the built TypeScript client. NODE_PATH leads to the Redis libraries.

const { Buffer } = require("node:buffer");
const { randomBytes } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");

const TTL_MS = 3_600_000;
const VALUE = randomBytes(256);
let newKeys = 0;
const newKey = () => `new/${process.pid}/${newKeys++}`;
const emit = (reply) => console.log(JSON.stringify(reply));
const nameOf = (name, module) => `${name} ${require(`${module}/package.json`).version}`;

// Each function returns the library's name and its operations. An operation takes a key and all keys, and resolves to a
// value.

function holdfast({ addresses, token, is_near }, ca) {
  const { Client } = require(process.argv[2]);
  const client = new Client(addresses, { ...(ca && { token, tls: { ca } }), ...(is_near && { nearCache: true }) });
  const operations = {
    get: async (key) => (await client.get(key)).value,
    // Takes every value, so that the library gains nothing from building them lazily.
    batch: async (_, keys) => (await client.batchGet(keys)).entries.map((entry) => entry.value).at(-1),
    "load-hit": (key) => client.getOrLoad(key, () => "", { ttlMs: TTL_MS }),
    "load-miss": () => client.getOrLoad(newKey(), () => VALUE, { ttlMs: TTL_MS }),
    set: async (key) => (await client.set(key, VALUE, { ttlMs: TTL_MS })) && VALUE,
  };
  return ["Holdfast", operations];
}

function ioredis({ addresses: [address] }, ca) {
  const { Redis } = require("ioredis");
  const client = new Redis(`redis://${address}`, ca ? { tls: { ca } } : {});
  const get = (key) => client.getBuffer(key);
  const set = async (key) => (await client.set(key, VALUE, "PX", TTL_MS)) && VALUE;
  const load = async (key) => (await get(key)) ?? set(key);
  const batch = async (_, keys) => (await client.mgetBuffer(keys)).at(-1);
  return [nameOf("ioredis", "ioredis"), { get, batch, "load-hit": get, "load-miss": () => load(newKey()), set }];
}

// ioredis has no local cache.
async function nodeRedis({ addresses: [address] }, ca) {
  const { createClient, RESP_TYPES } = require("redis");
  const client = await createClient({
    url: `${ca ? "rediss" : "redis"}://${address}`,
    socket: ca ? { tls: true, ca } : {},
    RESP: 3,
    clientSideCache: { maxEntries: 10_000 },
    // The cache serves only calls that use the client's own mapping.
    commandOptions: { typeMapping: { [RESP_TYPES.BLOB_STRING]: Buffer } },
  }).connect();
  return [nameOf("node-redis", "redis"), { get: (key) => client.get(key) }];
}

async function run(operation, { op, keys, value_bytes, calls, callers, stride }) {
  const seconds = [];
  const callAll = async (_, first) => {
    for (let call = first; call < calls; call += callers) {
      const started = call % stride ? 0 : performance.now();
      const value = await operation(keys[call % keys.length], keys);
      if (value?.length !== value_bytes) throw new Error(`wrong result of ${op}`);
      if (started) seconds.push((performance.now() - started) / 1000);
    }
  };
  await Promise.all(Array.from({ length: callers }, callAll));
  return seconds;
}

async function main() {
  const options = JSON.parse(process.argv[3]);
  const rival = options.is_near ? nodeRedis : ioredis;
  const ca = options.ca && readFileSync(options.ca, "utf8");
  const [name, operations] = await (options.is_holdfast ? holdfast : rival)(options, ca);
  emit(name);
  for await (const line of createInterface({ input: process.stdin })) {
    const command = JSON.parse(line);
    emit(await run(operations[command.op], command));
  }
  process.exit();
}

main();
