/** The refusals of a loader's result that a real node gives only on a full disk. */

import * as grpc from "@grpc/grpc-js";
import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { promisify } from "node:util";
import { v1 } from "../src";
import { details } from "../src/schema";
import { open } from "./harness";

function refusal(reason: string) {
  const value = details.ErrorInfo.serialize({ domain: "holdfast", reason });
  const status = details.Status.serialize({ details: [{ typeUrl: "/google.rpc.ErrorInfo", value }] });
  const metadata = new grpc.Metadata();
  metadata.set("grpc-status-details-bin", status);
  return { code: grpc.status.FAILED_PRECONDITION, details: reason, metadata };
}

/** Loads from a node that grants the lease and refuses completions for these reasons, and returns the writes it got. */
async function writesAfter(t: TestContext, reasons: string[]): Promise<string[]> {
  const writes: string[] = [];
  const server = new grpc.Server();
  type Handler = grpc.handleUnaryCall<{ lease?: boolean; unstorableReason?: string; failed?: boolean }, object>;
  const handlers: Record<string, Handler> = {
    Get: ({ request }, done) => done(null, request.lease ? { lease: { state: "LEASE_STATE_WON", id: 1 } } : {}),
    CompleteLease: ({ request }, done) => {
      const reason = reasons[writes.length];
      writes.push(request.unstorableReason || "value");
      done(reason ? refusal(reason) : null, {});
    },
    AbandonLease: ({ request }, done) => (
      writes.push(request.failed ? "fail" : "abandon"),
      done(null, { existed: true })
    ),
    Delete: (_, done) => (writes.push("delete"), done(refusal("DISK_FULL"))),
  };
  server.addService(v1.CacheService.service, handlers);
  const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  t.after(() => server.forceShutdown());
  assert.equal(String(await open(t, `127.0.0.1:${port}`).getOrLoad("key", () => "loaded")), "loaded");
  return writes;
}

test("a result that a full disk refuses is followed by a removal", async (t) => {
  assert.deepEqual(await writesAfter(t, ["DISK_FULL"]), ["value", "DISK_FULL"]);
});

test("if a full disk refuses the removal too, the lease is abandoned", async (t) => {
  assert.deepEqual(await writesAfter(t, ["DISK_FULL", "DISK_FULL"]), ["value", "DISK_FULL", "abandon"]);
});

test("a refusal that is not about the result keeps the old value", async (t) => {
  assert.deepEqual(await writesAfter(t, ["PERMISSION_DENIED"]), ["value", "abandon"]);
  assert.deepEqual(await writesAfter(t, ["LEASE_LOST"]), ["value"]);
});
