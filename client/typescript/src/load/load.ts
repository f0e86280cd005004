/** The work of one flight: it obtains the key's lease or its value, has the flight load, and ends the lease. */

import { performance } from "node:perf_hooks";
import { sleep } from "../abort";
import * as convert from "../convert";
import { HoldfastError } from "../errors";
import { leaseRequestId } from "../request-ids";
import { cache } from "../schema";
import type { Transport } from "../transport";
import type { Loaded } from "../types";
import type { ReadResponse as Response } from "../wire/reads";
import type { Caller } from "./caller";
import type { Failures } from "./failures";
import type { Flight } from "./flight";
import { Lease, RENEWAL_MS, type LeaseEnd } from "./lease";
import type { Outage } from "./outage";
import { outcomeOf, OWNER_ONLY, START_OVER, type Ending, type LoaderEnd } from "./outcome";
import type { Standby } from "./standby";

const LEASE_TIMEOUT_MS_DEFAULT = 60_000;
/** One holder may crash or be invalidated. When a second one stores nothing either, the next is unlikely to. */
const HANDOVERS_MAX = 2;
/** The tolerance for differences between the nodes' estimates of the cluster's time. */
const SKEW_MS = 100;
const POLL_MS_MIN = 10;
const POLL_MS_MAX = 500;

/** What all loads of a client share. */
export interface Shared {
  transport: Transport;
  leaseOutage: Outage;
  standby: Standby;
  failures: Failures;
}

export class Load {
  constructor(
    private readonly shared: Shared,
    private readonly flight: Flight,
    private readonly starter: Caller,
  ) {}

  /** @param fallback The starter's stored entry, which it prefers to a load without a lease. */
  async run(fallback: Loaded | undefined, asksForLease: boolean): Promise<Ending> {
    const { starter } = this;
    const isServable = fallback !== undefined && fallback.state !== "stale_on_error";
    let response;
    try {
      if (asksForLease) response = await this.#awaitTurn(fallback !== undefined && !isServable);
    } catch (error) {
      const isStartersFault = error instanceof HoldfastError && error.metadata.field === "lease_timeout";
      const outcome = { kind: isServable ? "failed" : "fatal", error } as const;
      return { outcome, owner: starter, cutoff: isStartersFault ? OWNER_ONLY : undefined };
    }
    // The value may have been removed meanwhile.
    if (response) starter.fallback = starter.entry(response);
    const lease = response && this.#leaseOf(response);
    if (lease) return this.#load(lease).finally(() => lease.stopRenewing());
    const entry = response ? starter.entry(response) : fallback;
    if (entry) return { outcome: { kind: "entry", entry }, owner: starter, cutoff: OWNER_ONLY, token: response?.token };
    const failure = response?.lease?.state === "LEASE_STATE_HELD" && response.lastError;
    if (!failure) return this.#load(undefined);
    return { outcome: { kind: "failed", error: this.shared.failures.backoffError(starter.name, failure) } };
  }

  /**
   * Polls until there is a value, this flight has the lease, or the holder has failed. Returns undefined if the cluster
   * is unavailable or the holders keep storing nothing. A node that waited on the flight's behalf would not report that.
   * With a fallback, the node waits for another holder's value for as long as the key's policy allows.
   */
  async #awaitTurn(nodeWaits: boolean): Promise<Response | undefined> {
    const startedAt = performance.now();
    let expiresBy: number | undefined;
    for (let handovers = 0; handovers < HANDOVERS_MAX;) {
      const polledAt = performance.now();
      const response = await this.#requestLease(nodeWaits);
      if (response?.lease?.state !== "LEASE_STATE_HELD") return response;
      const stored = this.starter.entry(response);
      if (stored?.state === "stale_on_error" && !nodeWaits) return this.#awaitTurn(true);
      if (stored || response.lastError) return response;
      nodeWaits = false;
      this.flight.isLeased = true;
      this.flight.limitWaits();
      // Renewals do not move the reported expiry, so a later one means a new holder.
      const expiresInMs = Number(response.lease.expiresInMs);
      if (expiresBy === undefined || polledAt + expiresInMs > expiresBy) {
        if (expiresBy !== undefined) handovers++;
        expiresBy = performance.now() + expiresInMs + SKEW_MS;
      }
      const pauseMs = (performance.now() - startedAt) * (0.1 + 0.15 * Math.random());
      await sleep(Math.min(Math.max(pauseMs, POLL_MS_MIN), POLL_MS_MAX), this.flight.signal);
    }
    return undefined;
  }

  /** The request outlives a cancelled flight, so that its lease can be abandoned. */
  #requestLease(nodeWaits: boolean): Promise<Response | undefined> {
    const { transport, leaseOutage } = this.shared;
    const request = cache.Get.requestSerialize({
      lease: true,
      leaseTimeout: convert.duration("leaseTimeoutMs", this.starter.leaseTimeoutMs),
      leaseRenewal: convert.duration("the renewal period", RENEWAL_MS),
      acceptNotFound: this.starter.acceptsNotFound,
      fetchOnMiss: convert.fetchOnMiss(nodeWaits),
      requestId: leaseRequestId(),
    });
    return leaseOutage.attempt(
      () => transport.track(this.starter.get(request, { need: "leader" })),
      this.flight.signal,
      (late) => void this.#leaseOf(late)?.abandon(false),
    );
  }

  #leaseOf({ lease }: Response): Lease | undefined {
    return lease?.state === "LEASE_STATE_WON" ? new Lease(this.shared.transport, this.starter, lease) : undefined;
  }

  /** The end of the lease tells which callers may have changed the key before they came. */
  async #load(lease: Lease | undefined): Promise<Ending> {
    const startedAt = performance.now();
    this.flight.isLeased = lease !== undefined;
    const end = await this.#awaitLoaders(lease);
    if (!end) {
      await lease?.abandon(false);
      return { outcome: START_OVER };
    }
    if ("result" in end) this.shared.failures.forget(this.starter.name);
    if (!lease) return { outcome: outcomeOf(end) };
    const returnedAt = performance.now();
    const { isOvertaken, isStoredStale, token } = await ("result" in end
      ? lease.store(end.caller, end.result)
      : this.#reportFailure(lease, end.error));
    const cutoff = isOvertaken ? startedAt : returnedAt;
    return { outcome: outcomeOf(end, isStoredStale), owner: end.caller, cutoff, token };
  }

  /** Returns undefined if all callers have left. */
  async #awaitLoaders(lease: Lease | undefined): Promise<LoaderEnd | undefined> {
    if (this.flight.signal.aborted) return undefined;
    const retire = () => this.flight.retire();
    const timer = setTimeout(retire, convert.timeout(this.starter.leaseTimeoutMs || LEASE_TIMEOUT_MS_DEFAULT)).unref();
    lease?.startRenewing(this.shared.standby, retire);
    const end = await this.flight.load(this.starter).catch(() => undefined);
    clearTimeout(timer);
    return end;
  }

  async #reportFailure(lease: Lease, error: unknown): Promise<LeaseEnd> {
    // Another caller can meet the backoff before the response arrives.
    const setBackoff = this.shared.failures.remember(this.starter.name, error);
    const ended = await lease.abandon(true);
    if (ended.backoffMs !== undefined) setBackoff(ended.backoffMs);
    return ended;
  }
}
