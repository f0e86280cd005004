import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { before, test } from "node:test";
import { promisify } from "node:util";
import { v1 } from "../src";
import { freeAddress, leaseStateAfterBlocking, open, Relay, scratch, startCluster, untilNear } from "./harness";

const directory = scratch();
const pem = (name: string) => readFileSync(join(directory, name));
let address: string;

function issue(name: string, ...options: string[]): void {
  const request = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=${name}`.split(" ");
  const files = ["-keyout", `${name}.key`, "-out", `${name}.crt`];
  execFileSync("openssl", [...request, ...files, ...options], { cwd: directory, stdio: "pipe" });
}

before(async () => {
  issue("ca");
  issue("stranger");
  for (const name of ["localhost", "jobs"]) {
    const extensions = ["-addext", `subjectAltName=DNS:${name}`, "-addext", "basicConstraints=CA:FALSE"];
    issue(name, "-CA", "ca.crt", "-CAkey", "ca.key", ...extensions);
  }
  const [cert, key, ca] = ["localhost.crt", "localhost.key", "ca.crt"].map((name) => join(directory, name));
  const grants = { read: ["*"], write: ["mine/*"] };
  const web = { token_sha256: [createHash("sha256").update("secret").digest("hex")], ...grants };
  const [node] = await startCluster(["a"], {
    tls: { client: { cert, key, ca } },
    auth: { clients: { web, jobs: { certificates: ["jobs"], rate: "2/s", ...grants } } },
  });
  address = node!.address;
});

test("a token authenticates calls, watches and stubs", async (t) => {
  const tls = { ca: pem("ca.crt"), serverName: "localhost" };
  const client = open(t, address, { tls, token: "secret\n" });
  await client.set("mine/1", "1");
  (await client.watch("mine/1")).close();
  const stub = client.stub(v1.TxnService);
  const counted = await promisify(stub.incr.bind(stub))({ key: Buffer.from("mine/1"), delta: "9007199254740992" });
  assert.equal(counted?.value, "9007199254740993");
  await assert.rejects(client.set("theirs", "1"), { reason: "PERMISSION_DENIED", applied: "no" });
  await assert.rejects(open(t, address, { tls, region: "a" }).get("mine/1"), { reason: "UNAUTHENTICATED" });
});

test("the upgrade has the client's TLS settings and token", async (t) => {
  const tls = { ca: pem("ca.crt"), serverName: "localhost" };
  const relay = await Relay.start(t, address);
  const client = open(t, relay.address, { tls, token: "secret", nearCache: true });
  const value = Buffer.alloc(100_000, "secure");
  await client.set("mine/near", value);
  assert((await untilNear(client, "mine/near")).value!.equals(value));
  // A stream over gRPC would have been the third.
  assert.equal(relay.connections, 2);
  await assert.rejects(client.set("theirs", "1"), { reason: "PERMISSION_DENIED", applied: "no" });
});

test("a client certificate authenticates, and calls wait out its rate limit", async (t) => {
  const tls = { ca: pem("ca.crt"), cert: pem("jobs.crt"), key: pem("jobs.key"), serverName: "localhost" };
  const client = open(t, address, { tls });
  const startedAt = performance.now();
  for (let count = 0; count < 5; count++) await client.set("mine/2", "1");
  assert(performance.now() - startedAt > 1000);
});

test("a node with an untrusted or misnamed certificate is refused", async (t) => {
  const ca = pem("ca.crt");
  const settings = [true, { ca: pem("stranger.crt"), serverName: "localhost" }, { ca }, { ca, serverName: "other" }];
  const refused = { reason: "CONNECTION", applied: "no", message: /cert/ };
  const write = (tls: (typeof settings)[0]) =>
    open(t, address, { tls, token: "secret", timeoutMs: 5000 }).set("mine/3", "");
  await Promise.all(settings.map((tls) => assert.rejects(write(tls), refused)));
});

test("a client stays with its endpoint if the members' addresses are unusable", async (t) => {
  const relay = await Relay.start(t, address);
  const endpoint = relay.address.replace("127.0.0.1", "localhost");
  const client = open(t, endpoint, { tls: { ca: pem("ca.crt") }, token: "secret", region: "a" });
  await client.set("mine/4", Buffer.alloc(100_000));
  assert(relay.carried > 100_000);
});

test("the worker renews a lease with a token or a certificate, past a dead endpoint", async (t) => {
  const tls = { ca: pem("ca.crt"), serverName: "localhost" };
  const byToken = open(t, [await freeAddress(), address], { tls, token: "secret" });
  const byCertificate = open(t, address, { tls: { ...tls, cert: pem("jobs.crt"), key: pem("jobs.key") } });
  const observer = { tls: { ...tls, ca: String(tls.ca) }, token: "secret" };
  for (const [index, client] of [byToken, byCertificate].entries()) {
    const key = `mine/blocked/${index}`;
    const state = await client.getOrLoad(key, () => leaseStateAfterBlocking(address, key, observer));
    assert.equal(String(state), "LEASE_STATE_HELD");
  }
});
