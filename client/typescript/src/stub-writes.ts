/** Finds what a call through a generated stub changes. */

import type { TxnRequest } from "./generated/holdfast/v1/TxnRequest";
import type { Change } from "./load";
import { cache, v1 } from "./schema";

const { Incr, Txn } = v1.TxnService.service;
const WRITES = new Set(
  [cache.Set, cache.Touch, cache.Delete, cache.Invalidate, cache.CompleteLease, Incr].map(({ path }) => path),
);

/** The request is not validated yet. What is not understood counts as a change of any key. */
export function stubChanges(path: string, request: unknown): Change[] {
  if (WRITES.has(path)) return [change(request)];
  if (path !== Txn.path) return [];
  const { then, otherwise } = Object(request) as TxnRequest;
  return [then ?? [], otherwise ?? []]
    .flat()
    .map((op) => op?.set ?? op?.delete ?? op?.invalidate ?? op?.touch ?? op?.add ?? op?.append)
    .filter(Boolean)
    .map(change);
}

function change(request: unknown): Change {
  const { key, prefix, tag } = Object(request) as Record<string, unknown>;
  if (typeof tag === "string") return { tag };
  if (key instanceof Uint8Array) return { key: Buffer.from(key) };
  return prefix instanceof Uint8Array ? { prefix: Buffer.from(prefix) } : {};
}
