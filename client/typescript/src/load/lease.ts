/** A lease that this client has won. */

import * as convert from "../convert";
import type { CompleteLeaseRequest } from "../generated/holdfast/v1/CompleteLeaseRequest";
import type { Lease__Output as Grant } from "../generated/holdfast/v1/Lease";
import { cache } from "../schema";
import type { Transport } from "../transport";
import type { Caller } from "./caller";
import type { LoadResult } from "./result";
import type { Standby } from "./standby";

/** The time without a renewal after which a lease passes on. */
export const RENEWAL_MS = 5000;
/** Removes the old value under the lease's fence, also on a node that does not know `notFound`. */
const EXPIRED = { expiresAt: { seconds: 1 }, staleWhileRevalidate: {}, staleIfError: {} };

export class Lease {
  readonly #stopped = new AbortController();

  constructor(
    private readonly transport: Transport,
    private readonly holder: Caller,
    private readonly grant: Grant,
  ) {}

  /** Renews the lease until `stopRenewing`, or until it is lost. */
  startRenewing(standby: Standby, onLost: () => void): void {
    const intervalMs = Number(this.grant.renewInMs);
    if (!intervalMs) return;
    const { signal } = this.#stopped;
    const request = { key: this.holder.key, lease: true, renewLeaseId: this.grant.id };
    const cover = standby.cover(cache.Get.requestSerialize(request), intervalMs, Number(this.grant.expiresInMs));
    const renew = async () => {
      const { lease } = await this.transport.unary(cache.Get, request, {
        need: "leader",
        timeoutMs: RENEWAL_MS,
        signal,
      });
      if (signal.aborted) return;
      if (lease?.state === "LEASE_STATE_WON") cover.postpone();
      if (lease?.state !== "LEASE_STATE_HELD") return;
      this.stopRenewing();
      onLost();
    };
    // A failed renewal is not a loss.
    const timer = setInterval(() => void renew().catch(() => {}), intervalMs).unref();
    signal.addEventListener("abort", () => (clearInterval(timer), cover.end()));
  }

  stopRenewing(): void {
    this.#stopped.abort();
  }

  complete(result: LoadResult<Buffer>) {
    const { key, fields, timeoutMs } = this.holder;
    const tags = [...new Set([...fields.tags, ...result.tags])];
    const request: CompleteLeaseRequest = { ...content(result, fields), key, leaseId: this.grant.id, tags };
    return this.transport.write(cache.CompleteLease, request, { timeoutMs });
  }

  /** Resolves to undefined if the request fails. */
  abandon(failed: boolean) {
    this.stopRenewing();
    const { key, timeoutMs } = this.holder;
    return this.transport
      .track(this.transport.write(cache.AbandonLease, { key, leaseId: this.grant.id, failed }, { timeoutMs }))
      .catch((error: unknown) => void this.transport.warn("a lease was not released, and will expire", error));
  }
}

function content({ loadedValue: value, ttlMs }: LoadResult<Buffer>, fields: Caller["fields"]): CompleteLeaseRequest {
  if (ttlMs !== undefined && ttlMs <= 0) return EXPIRED;
  const ttl = convert.duration("ttlMs", ttlMs && Math.ceil(ttlMs));
  return value ? { ...fields, value, ttl: ttl ?? fields.ttl } : { ...EXPIRED, notFound: { ttl } };
}
