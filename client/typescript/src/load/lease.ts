/** A lease that this client has won. */

import * as convert from "../convert";
import { hasReason, HoldfastError, isUnavailable } from "../errors";
import type { CompleteLeaseRequest } from "../generated/holdfast/v1/CompleteLeaseRequest";
import type { Lease__Output as Grant } from "../generated/holdfast/v1/Lease";
import { cache } from "../schema";
import type { Transport } from "../transport";
import { GET } from "../wire/reads";
import type { Caller } from "./caller";
import type { LoadResult } from "./result";
import type { Standby } from "./standby";

/** The time without a renewal after which a lease passes on. */
export const RENEWAL_MS = 5000;
/** Removes the old value under the lease's fence. */
const EXPIRED = { expiresAt: { seconds: 1 }, staleWhileRevalidate: {}, staleIfError: {} };

/** How a lease has ended. */
export interface LeaseEnd {
  /** Whether the key changed under the lease. */
  isOvertaken: boolean;
  isStoredStale?: boolean;
  token?: Buffer | undefined;
  /** Undefined if the cluster did not tell. */
  backoffMs?: number | undefined;
}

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
    const { signal } = this.#stopped;
    const body = cache.Get.requestSerialize({ key: this.holder.key, lease: true, renewLeaseId: this.grant.id });
    const cover = standby.cover(body, intervalMs, Number(this.grant.expiresInMs));
    const renew = async () => {
      const { lease } = await this.transport.request(
        { method: GET, body, keys: undefined, tracker: undefined },
        {
          need: "leader",
          timeoutMs: RENEWAL_MS,
          signal,
        },
      );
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

  /** Stores the result of `caller`'s loader with its options. If the cluster refuses it, removes the old value. */
  async store(caller: Caller, result: LoadResult<Buffer>): Promise<LeaseEnd> {
    const { fields, timeoutMs } = caller;
    const tags = [...new Set([...fields.tags, ...result.tags])];
    try {
      const { stale, token } = await this.#complete({ ...content(result, fields), tags }, timeoutMs);
      return { isOvertaken: stale, isStoredStale: stale, token };
    } catch (error) {
      this.transport.warn("a loaded value was not stored", error);
      const reason = unstorableReason(error);
      return reason ? this.#removeOldValue(reason, timeoutMs) : this.#giveUp(error);
    }
  }

  async abandon(failed: boolean): Promise<LeaseEnd> {
    const response = await this.#abandon(failed);
    if (!response) return { isOvertaken: false };
    const { token, backoffMs } = response;
    if (response.stale || !response.existed) return { isOvertaken: true, token, backoffMs: 0 };
    return { isOvertaken: false, token, backoffMs: backoffMs === undefined ? undefined : Number(backoffMs) };
  }

  async #removeOldValue(unstorableReason: string, timeoutMs: number | undefined): Promise<LeaseEnd> {
    try {
      const { stale, token } = await this.#complete({ ...EXPIRED, unstorableReason }, timeoutMs);
      return { isOvertaken: stale, token };
    } catch (error) {
      return this.#giveUp(error);
    }
  }

  /** Ends the lease after a completion has failed with `error`. */
  async #giveUp(error: unknown): Promise<LeaseEnd> {
    if (hasReason(error, "LEASE_LOST")) return { isOvertaken: true };
    const abandoned = this.abandon(false);
    // The callers have waited long enough for a cluster that does not respond.
    return isUnavailable(error) ? { isOvertaken: false } : abandoned;
  }

  #complete(fields: CompleteLeaseRequest, timeoutMs: number | undefined) {
    const request: CompleteLeaseRequest = { ...fields, key: this.holder.key, leaseId: this.grant.id };
    return this.transport.write(cache.CompleteLease, request, { timeoutMs });
  }

  /** Resolves to undefined if the request fails. */
  #abandon(failed: boolean) {
    this.stopRenewing();
    const { key, timeoutMs } = this.holder;
    return this.transport
      .track(this.transport.write(cache.AbandonLease, { key, leaseId: this.grant.id, failed }, { timeoutMs }))
      .catch((error: unknown) => void this.transport.warn("a lease was not released, and will expire", error));
  }
}

/** Returns the reason if a completion failed because of its result, and not because of the lease, cluster or client. */
function unstorableReason(error: unknown): string | undefined {
  // Any other error comes from encoding the request.
  if (!(error instanceof HoldfastError)) return "INVALID_FIELD";
  if (isUnavailable(error) || hasReason(error, "LEASE_LOST", "UNAUTHENTICATED", "PERMISSION_DENIED", "CLOSED")) {
    return undefined;
  }
  return error.reason || "UNKNOWN";
}

function content(result: LoadResult<Buffer>, fields: Caller["fields"]): CompleteLeaseRequest {
  const { loadedValue: value, ttlMs, hasOwnTtl } = result;
  if (ttlMs !== undefined && ttlMs <= 0) return EXPIRED;
  const ttl = convert.duration("ttlMs", ttlMs && Math.ceil(ttlMs));
  return value ? { ...fields, value, ttl: ttl ?? fields.ttl, noDefaultStaleWindow: hasOwnTtl } : { notFound: { ttl } };
}
