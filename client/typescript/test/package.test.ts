/** Installs the packed file, which HOLDFAST_PACKAGE names, into an empty directory and uses it there. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { before, test } from "node:test";
import { promisify } from "node:util";
import { background, listen, scratch, startCluster } from "./harness";

const project = scratch();
const installed = join(project, "node_modules/holdfast-client");
let address: string;

async function run(program: string, ...args: string[]): Promise<string> {
  const ended = promisify(execFile)(program, args, { cwd: project, timeout: 100_000 });
  const { stdout } = await ended.catch((error: Error & { stdout: string }) =>
    assert.fail(error.message + error.stdout),
  );
  return stdout;
}

before(async () => {
  assert(process.env.HOLDFAST_PACKAGE, "set HOLDFAST_PACKAGE, or run .ci/client-typescript test");
  writeFileSync(join(project, "package.json"), "{}");
  const [[node]] = await Promise.all([
    startCluster(["a"]),
    run("npm", "install", "--prefer-offline", "--no-audit", "--no-fund", process.env.HOLDFAST_PACKAGE),
  ]);
  address = node!.address;
});

test("the package holds only the library, its licence and its README", () => {
  assert.deepEqual(readdirSync(installed).sort(), ["LICENSE", "README.md", "dist", "package.json"]);
  assert.deepEqual(readdirSync(join(installed, "dist")), ["src"]);
  assert.match(readFileSync(join(installed, "dist/src/generated/google/LICENSE"), "utf8"), /Google Inc/);
});

test("the README's examples pass a strict type check, and run as an ES module", async () => {
  const blocks = [...readFileSync(join(installed, "README.md"), "utf8").matchAll(/^```ts\n(.*?)^```$/gms)];
  const program = blocks.map(([, block]) => block).join("");
  writeFileSync(join(project, "readme.mts"), program.replaceAll(/127\.0\.0\.1:74\d0/g, address));
  const commonJs = `import { Client, found, notFound, type Loaded } from "holdfast-client";
    export const plain: Promise<Loaded<{ value: number }>> = new Client("").loadJson("", async () => ({ value: 1 }));
    // @ts-expect-error The loader's value is not a string.
    void new Client("").loadJson<string>("", () => (Math.random() ? found(1) : notFound()));
    // @ts-expect-error A key is not a number.
    void new Client("").get(7);`;
  writeFileSync(join(project, "required.cts"), commonJs);
  const options = [
    "--strict",
    "--exactOptionalPropertyTypes",
    "--module",
    "node16",
    "--target",
    "es2022",
    "--lib",
    "es2022",
  ];
  await run("node", require.resolve("typescript/bin/tsc"), ...options, "readme.mts", "required.cts");
  assert.match(
    await run("node", "readme.mjs"),
    /^hello fresh \d+\nfresh\nmiss\ndark\ntotal: 42 fresh \d+\nAda\nno such user\n.*stored cart\/7 3 items\n1\n$/s,
  );
});

test("a CommonJS program exits without close, although some endpoints never respond", async (t) => {
  // A listener whose queue is full drops new connection attempts, as a black hole does.
  const script = `const server = net.createServer().listen({ host: "127.0.0.1", port: 0, backlog: 1 }, () => {
    fs.writeSync(1, String(server.address().port));
    process.kill(process.pid, "SIGSTOP");
  })`;
  const listener = background("node", ["-e", script], "pipe");
  const port = Number(await once(listener.stdout!, "data"));
  const queued = [1, 2, 3].map(() => connect(port, "127.0.0.1").on("error", () => {}));
  const mute = await listen(createServer((socket) => socket.unref()));
  t.after(() => (queued.forEach((socket) => socket.destroy()), listener.kill("SIGKILL")));

  const program = `const { Client } = require("holdfast-client");
    const client = new Client(process.argv.slice(2), { region: "a", timeoutMs: 30_000 });
    client.getOrLoad("exit", () => "done").then(() => client.get("exit")).then(({ value }) => console.log(String(value)));`;
  writeFileSync(join(project, "idle.cjs"), program);
  assert.equal(await run("node", "idle.cjs", `127.0.0.1:${port}`, mute, address), "done\n");
});

/** Loads for the given time, and prints any warning and then the lease state that another caller sees. */
const LOADING = `const { Client, v1 } = require("holdfast-client");
  const [address, key, ms] = process.argv.slice(2);
  const client = new Client(address, { timeoutMs: 30_000, onWarning: ({ message }) => console.log(message) });
  client.getOrLoad(key, async () => {
    await new Promise((resolve) => setTimeout(resolve, Number(ms)));
    const request = { key: Buffer.from(key), lease: true, fetchOnMiss: "FETCH_ON_MISS_ASYNC" };
    return new Promise((resolve) => client.stub(v1.CacheService).get(request, (_, { lease }) => resolve(lease.state)));
  }).then((state) => console.log(String(state), process.getActiveResourcesInfo().includes("MessagePort")));`;

test("the worker runs no preloads, and does not keep the process alive", async () => {
  writeFileSync(join(project, "loading.cjs"), LOADING);
  writeFileSync(join(project, "preload.cjs"), `require("assert")(require("worker_threads").isMainThread);`);
  const preload = "--require=./preload.cjs";
  const output = await run(
    "env",
    `NODE_OPTIONS=${preload}`,
    "node",
    preload,
    "loading.cjs",
    address,
    "preload",
    "2000",
  );
  assert.equal(output, "LEASE_STATE_HELD false\n");
});

test("where no worker can start, the main thread renews the lease", async () => {
  writeFileSync(join(project, "loading.cjs"), LOADING);
  // The permission model forbids workers. Its flags differ between Node's versions.
  const known = (...flags: string[]) => flags.filter((flag) => process.allowedNodeEnvironmentFlags.has(flag));
  const flags = [known("--permission", "--experimental-permission")[0]!, ...known("--allow-net"), "--allow-fs-read=*"];
  const output = await run("node", ...flags, "loading.cjs", address, "denied", "7000");
  assert.match(output, /^without a worker thread.*\nLEASE_STATE_HELD false\n$/);
});
