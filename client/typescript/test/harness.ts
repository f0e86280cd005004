/** Real holdfastd processes from HOLDFAST_BIN, and relays that make the links to them slow or silent. */

import assert from "node:assert/strict";
import { execFileSync, spawn, type ChildProcess } from "node:child_process";
import { createHash, randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer, type AddressInfo, type Server, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, type Bytes, type ClientOptions } from "../src";

/** The limit of a wait that a busy machine must not exceed. */
export const PATIENCE_MS = 30_000;

const children = new Set<ChildProcess>();
const directories: string[] = [];
process.on("SIGTERM", () => process.exit(1)).on("SIGINT", () => process.exit(1));
process.on("exit", () => {
  children.forEach((child) => child.kill("SIGKILL"));
  directories.forEach((directory) => rmSync(directory, { recursive: true, force: true, maxRetries: 5 }));
});

export function scratch(): string {
  directories.push(mkdtempSync(join(tmpdir(), "holdfast-client-")));
  return directories.at(-1)!;
}

export async function until(what: string, holds: () => unknown): Promise<void> {
  const deadline = performance.now() + PATIENCE_MS;
  while (!(await holds())) {
    assert(performance.now() < deadline, `timed out waiting until ${what}`);
    await sleep(20);
  }
}

export function open(t: TestContext, endpoints: string | string[], options: ClientOptions = {}): Client {
  const client = new Client(endpoints, { timeoutMs: PATIENCE_MS, onWarning() {}, ...options });
  t.after(() => client.close());
  return client;
}

/** Reads a key until the near cache serves it, which shows that an Exchange stream is open. */
export async function untilNear(client: Client, key: Bytes) {
  let result = await client.get(key);
  await until("the near cache serves the key", async () => (result = await client.get(key)).isNear);
  return result;
}

export function frame(contents: Buffer, flag = 0): Buffer {
  const bytes = Buffer.concat([Buffer.from([flag, 0, 0, 0, 0]), contents]);
  bytes.writeUInt32BE(contents.length, 1);
  return bytes;
}

export function deferred<T = void>() {
  let resolve!: (value: T) => void;
  return { promise: new Promise<T>((done) => (resolve = done)), resolve };
}

/** Blocks the event loop for longer than a lease lasts without renewal, and returns the lease state that another sees. */
export function leaseStateAfterBlocking(address: string, key: string, options: ClientOptions = {}): string {
  const script = `const [library, address, key, options] = JSON.parse(process.argv[1]);
    const { Client, v1 } = require(library);
    const request = { key: Buffer.from(key), lease: true, fetchOnMiss: "FETCH_ON_MISS_ASYNC" };
    const print = (error, response) => process.stdout.write(String(error ?? response.lease.state));
    setTimeout(() => new Client(address, options).stub(v1.CacheService).get(request, print), 7000);`;
  const input = JSON.stringify([require.resolve("../src"), address, key, options]);
  return execFileSync(process.execPath, ["-e", script, input], { encoding: "utf8" });
}

export async function listen(server: Server, port = 0): Promise<string> {
  await once(server.listen(port, "127.0.0.1").unref(), "listening");
  return `127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** Returns whether the server now listens on the port. */
async function tryListen(server: Server, port: number): Promise<boolean> {
  try {
    await listen(server, port);
    return true;
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== "EADDRINUSE") throw error;
    return false;
  }
}

/**
 * The harnesses of all languages follow one rule. The ports from 10000 to 31999 form blocks of 100. A process owns a
 * block while it listens on the block's first port, and hands out only the other ports of its own blocks.
 */
async function* reservePorts(): AsyncGenerator<number, never> {
  const [lowest, blockSize, blocks] = [10_000, 100, 220];
  const start = randomInt(blocks);
  for (let tried = 0; tried < blocks; tried++) {
    const first = lowest + ((start + tried) % blocks) * blockSize;
    const owner = createServer((socket) => socket.destroy());
    if (!(await tryListen(owner, first))) continue;
    for (let port = first + 1; port < first + blockSize; port++) {
      const probe = createServer();
      if (!(await tryListen(probe, port))) continue;
      probe.close();
      yield port;
    }
  }
  throw new Error("no block from port 10000 to 31999 has free ports; end other test runs");
}

const reservedPorts = reservePorts();

/** Returns an address that no other call or test process gets, so that a restarted node finds it free. */
export async function freeAddress(): Promise<string> {
  return `127.0.0.1:${(await reservedPorts.next()).value}`;
}

/** Returns incompressible bytes that depend only on HOLDFAST_SEED. */
export function seededBytes(size: number): Buffer {
  return createHash("shake256", { outputLength: size })
    .update(process.env.HOLDFAST_SEED || "0")
    .digest();
}

/** Starts a process that ends with the tests. */
export function background(program: string, args: string[], output: number | "pipe"): ChildProcess {
  const child = spawn(program, args, { stdio: ["ignore", output, output] });
  children.add(child);
  child.unref();
  return child;
}

export class Node {
  #process!: ChildProcess;

  constructor(
    readonly address: string,
    readonly admin: string,
    private readonly config: string,
  ) {}

  async start(): Promise<void> {
    assert(process.env.HOLDFAST_BIN, "set HOLDFAST_BIN to the directory that holds holdfastd");
    const log = `${this.config}.log`;
    this.#process = background(
      join(process.env.HOLDFAST_BIN, "holdfastd"),
      ["--config", this.config],
      openSync(log, "a"),
    );
    await until("a node accepts writes", async () => {
      assert.equal(this.#process.exitCode, null, readFileSync(log, "utf8"));
      return (await fetch(`http://${this.admin}/readyz/write`).catch(() => undefined))?.ok;
    });
  }

  async freeze(): Promise<void> {
    this.#process.kill("SIGSTOP");
    // Other threads keep serving until one of them has taken the signal.
    const state = () => execFileSync("ps", ["-o", "state=", "-p", String(this.#process.pid)], { encoding: "utf8" });
    await until("the node has stopped", () => state().includes("T"));
  }

  thaw(): void {
    this.#process.kill("SIGCONT");
  }

  async kill(signal: "SIGKILL" | "SIGTERM" = "SIGKILL"): Promise<void> {
    this.#process.ref();
    this.#process.kill(signal);
    await once(this.#process, "exit");
  }
}

/** Starts a node in each of `regions`. */
export async function startCluster(regions: string[], config: object = {}, cluster: object = {}): Promise<Node[]> {
  const directory = scratch();
  const free = await Promise.all(Array.from({ length: 3 * regions.length }, freeAddress));
  const listeners = regions.map(() => ({ client: free.pop()!, peer: free.pop()!, admin: free.pop()! }));
  const discover = listeners.map(({ peer }) => peer);
  const nodes = listeners.map((listen, index) => {
    const node = { name: `node-${index}`, region: regions[index], data_dir: join(directory, `${index}`) };
    const file = join(directory, `${index}.yaml`);
    writeFileSync(
      file,
      JSON.stringify({ ...config, node, listen, cluster: { expect: regions.length, discover, ...cluster } }),
    );
    return new Node(listen.client, listen.admin, file);
  });
  await Promise.all(nodes.map((node) => node.start()));
  return nodes;
}

export class Relay {
  address = "";
  connections = 0;
  /** The bytes carried in both directions. */
  carried = 0;
  bytesPerSecond = Infinity;
  dropsResponses = false;
  readonly sockets = new Set<Socket>();
  /** The clients' sockets whose upgrade, without TLS, was passed on. */
  readonly upgraded: Socket[] = [];
  /** Takes such a socket in place of the target. */
  onUpgrade: ((socket: Socket) => void) | undefined;

  static async start(t: TestContext, target: string): Promise<Relay> {
    const relay = new Relay(target);
    const server = createServer({ noDelay: true }, (socket) => relay.#accept(socket));
    relay.address = await listen(server);
    t.after(() => (server.close(), relay.disconnect()));
    return relay;
  }

  private constructor(public target: string) {}

  disconnect(): void {
    this.sockets.forEach((socket) => socket.destroy());
  }

  #accept(near: Socket): void {
    this.connections++;
    this.sockets.add(near);
    near.on("error", () => {}).on("close", () => this.sockets.delete(near));
    near.once("data", (first: Buffer) => {
      const isUpgrade = first.toString("latin1", 0, 4) === "GET ";
      if (isUpgrade && this.onUpgrade) return this.onUpgrade(near);
      if (isUpgrade) this.upgraded.push(near);
      near.pause().unshift(first);
      this.#forward(near);
    });
  }

  #forward(near: Socket): void {
    const far = connect({ host: "127.0.0.1", port: Number(this.target.split(":")[1]), noDelay: true });
    void this.#carry(near, far, false);
    void this.#carry(far, near, true);
  }

  async #carry(source: Socket, sink: Socket, isResponse: boolean): Promise<void> {
    this.sockets.add(source);
    let freeAt = 0;
    try {
      for await (const chunk of source as AsyncIterable<Buffer>) {
        if (isResponse && this.dropsResponses) continue;
        this.carried += chunk.length;
        freeAt = Math.max(freeAt, performance.now() - 100) + (chunk.length / this.bytesPerSecond) * 1000;
        if (freeAt > performance.now()) await sleep(freeAt - performance.now());
        sink.write(chunk);
      }
    } catch {
      // Either end may reset the connection.
    }
    this.sockets.delete(source);
    sink.destroy();
  }
}
