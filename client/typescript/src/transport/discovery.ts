/** Keeps the cluster's members current. Calls trigger each refresh, so an idle client has no stream and no timer. */

import { performance } from "node:perf_hooks";
import { sleep } from "../abort";
import { hasReason } from "../errors";
import type { Member__Output as Member } from "../generated/holdfast/v1/Member";
import { shuffled } from "./channel";
import type { Cluster } from "./cluster";

/** The time until the next refresh: after a list, after a failure, and after a refusal. */
const REFRESH_MS = 10_000;
const RETRY_MS = 1000;
const REFUSED_MS = 60_000;

export interface Source {
  list(): Promise<Member[]>;
  warn(what: string, cause?: unknown): void;
}

export class Discovery {
  #nextAt = 0;
  #first: { done: Promise<void>; until: number } | undefined;
  #order: string[] = [];

  constructor(
    private readonly cluster: Cluster,
    private readonly region: string | undefined,
    private readonly zone: string | undefined,
    private readonly source: Source,
  ) {}

  /** Starts a refresh if one is due. The first calls of a client with a region wait for it, so that they stay local. */
  prepare(timeoutMs: number, call: { startedAt: number; signal: AbortSignal }): Promise<unknown> | undefined {
    const now = call.startedAt;
    if (now >= this.#nextAt) {
      this.#nextAt = Infinity;
      const done = this.#refresh().finally(() => (this.#first!.until = 0));
      this.#first ??= { done, until: this.region ? now + timeoutMs / 2 : 0 };
    }
    const { done, until } = this.#first!;
    return now < until ? sleep(Math.min(until - now, timeoutMs / 2), call.signal, done) : undefined;
  }

  async #refresh(): Promise<void> {
    try {
      this.#rank(await this.source.list());
      this.#nextAt = performance.now() + REFRESH_MS;
    } catch (error) {
      const isRefused = hasReason(error, "UNAUTHENTICATED", "PERMISSION_DENIED", "UNIMPLEMENTED", "NOT_BUILT");
      if (isRefused) this.source.warn("cannot discover the cluster's members", error);
      this.#nextAt = performance.now() + (isRefused ? REFUSED_MS : RETRY_MS);
    }
  }

  #rank(members: Member[]): void {
    const byAddress = new Map(members.filter((it) => it.clientAddress).map((it) => [it.clientAddress, it]));
    // Clients spread over equally near members, and each client stays with its choice.
    this.#order = [...new Set([...this.#order, ...shuffled([...byAddress.keys()])])].filter((it) => byAddress.has(it));
    const inRegion = this.#order.filter((address) => byAddress.get(address)?.region === this.region);
    const inZone = inRegion.filter((address) => byAddress.get(address)?.zone === this.zone);
    this.cluster.setMembers([...inZone, ...inRegion], this.#order);
    if (this.region && inRegion.length === 0) {
      const regions = JSON.stringify([...new Set(members.map((member) => member.region))].sort());
      this.source.warn(`no member is in region "${this.region}"; the cluster's regions are ${regions}`);
    }
  }
}
