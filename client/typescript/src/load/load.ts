/** The work of one flight: it obtains the key's lease or its value, runs the starter's loader, and ends the lease. */

import { abortable, sleep } from "../abort";
import * as convert from "../convert";
import { hasReason, HoldfastError, isUnavailable } from "../errors";
import type { GetResponse__Output as Response } from "../generated/holdfast/v1/GetResponse";
import { leaseRequestId } from "../request-ids";
import type { Transport } from "../transport";
import type { Loaded } from "../types";
import { STARTER_ONLY, type Caller, type Outcome } from "./caller";
import type { Failures } from "./failures";
import type { Flight } from "./flight";
import { Lease, RENEWAL_MS } from "./lease";
import type { Outage } from "./outage";
import type { LoadResult } from "./result";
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
  async run(fallback: Loaded | undefined, asksForLease: boolean): Promise<Outcome> {
    let response;
    try {
      if (asksForLease) response = await this.#awaitTurn(fallback?.state === "stale_on_error");
    } catch (error) {
      const isStartersFault = error instanceof HoldfastError && error.metadata.field === "lease_timeout";
      return { kind: "fatal", error, cutoff: isStartersFault ? STARTER_ONLY : undefined };
    }
    const lease = response && this.#leaseOf(response);
    if (lease) return this.#load(lease).finally(() => lease.stopRenewing());
    const entry = response ? this.starter.entry(response) : fallback;
    if (entry) return { kind: "entry", entry, token: response?.token, cutoff: STARTER_ONLY };
    const failure = response?.lease?.state === "LEASE_STATE_HELD" && response.answer?.lastError;
    if (failure) return { kind: "failed", error: this.shared.failures.backoffError(this.starter.name, failure) };
    return this.#load(undefined);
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
      if (this.starter.entry(response) || response.answer?.lastError) return response;
      this.flight.enter("held");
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
    const request = {
      lease: true,
      leaseTimeout: convert.duration("leaseTimeoutMs", this.starter.leaseTimeoutMs),
      leaseRenewal: convert.duration("the renewal period", RENEWAL_MS),
      acceptNotFound: this.starter.acceptsNotFound,
      fetchOnMiss: convert.fetchOnMiss(nodeWaits),
      requestId: leaseRequestId(),
    };
    return leaseOutage.attempt(
      () => transport.track(this.starter.get(request, { need: "leader" })),
      this.flight.signal,
      (late) => void this.#leaseOf(late)?.abandon(false),
    );
  }

  #leaseOf({ lease }: Response): Lease | undefined {
    return lease?.state === "LEASE_STATE_WON" ? new Lease(this.shared.transport, this.starter, lease) : undefined;
  }

  async #load(lease: Lease | undefined): Promise<Outcome> {
    const startedAt = performance.now();
    let result;
    try {
      result = await this.#runLoader(lease);
    } catch (error) {
      return this.#fail(lease, error, startedAt);
    }
    this.shared.failures.forget(this.starter.name);
    const ageMs = Math.round(performance.now() - startedAt);
    const { isStale, ...ending } = lease ? await this.#store(lease, result, startedAt) : { isStale: false };
    const entry: Loaded = result.loadedValue
      ? { value: result.loadedValue, state: isStale ? "stale" : "fresh", ageMs }
      : { value: undefined, state: "negative", ageMs };
    return { kind: "entry", entry, ...ending };
  }

  async #runLoader(lease: Lease | undefined): Promise<LoadResult<Buffer>> {
    const { signal } = this.flight;
    signal.throwIfAborted();
    this.flight.enter("loading");
    let isRunning = true;
    const retire = () => isRunning && this.flight.retire();
    const timeoutMs = convert.timeout(this.starter.leaseTimeoutMs || LEASE_TIMEOUT_MS_DEFAULT);
    const timer = setTimeout(retire, timeoutMs).unref();
    lease?.startRenewing(this.shared.standby, retire);
    try {
      return await abortable(this.starter.load(signal), signal);
    } finally {
      isRunning = false;
      clearTimeout(timer);
    }
  }

  async #fail(lease: Lease | undefined, error: unknown, startedAt: number): Promise<Outcome> {
    if (this.flight.signal.aborted || isCancellation(error, this.starter.signal)) {
      await lease?.abandon(false);
      return { kind: "start_over" };
    }
    if (lease) this.shared.failures.remember(this.starter.name, error);
    const sentAt = performance.now();
    const abandoned = await lease?.abandon(true);
    return { kind: "failed", error, token: abandoned?.token, cutoff: isOvertaken(abandoned) ? startedAt : sentAt };
  }

  /** Offers the result to the cluster, whose response tells which callers may have changed the key before they came. */
  async #store(lease: Lease, result: LoadResult<Buffer>, startedAt: number) {
    const sentAt = performance.now();
    try {
      const { stale, token } = await lease.complete(result);
      return { isStale: stale, token, cutoff: stale ? startedAt : sentAt };
    } catch (error) {
      this.shared.transport.warn("a loaded value was not stored", error);
      let isLost = hasReason(error, "LEASE_LOST");
      // The callers have waited long enough for a cluster that does not respond.
      if (isUnavailable(error)) void lease.abandon(false);
      else isLost ||= isOvertaken(await lease.abandon(false));
      return { isStale: false, cutoff: isLost ? startedAt : sentAt };
    }
  }
}

/** Returns whether the key changed under an abandoned lease. */
function isOvertaken(abandoned: { existed: boolean; stale: boolean } | undefined): boolean {
  return abandoned !== undefined && (abandoned.stale || !abandoned.existed);
}

/** Returns whether a loader seems to have failed because it used the signal of its own caller. */
function isCancellation(error: unknown, signal: AbortSignal | undefined): boolean {
  if (!signal?.aborted) return false;
  const { name, cause } = Object(error) as Partial<Error>;
  return error === signal.reason || cause === signal.reason || name === "AbortError";
}
