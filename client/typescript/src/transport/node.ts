/** One address and its health. The address may be a load balancer's, so each failure leads to a new connection. */

import { performance } from "node:perf_hooks";
import type { HoldfastError } from "../errors";
import type { Security } from "./channel";
import { Connection, type Owner } from "./connection";

/** The pause before probing a failed node again. It doubles with each further failure. */
const PROBE_PAUSE_MS = 25;
const PROBE_PAUSE_MS_MAX = 500;
const AVOID_MS = 1000;
const AVOID_MS_MAX = 10_000;

/** What a call needs. A node without a leader still serves `local` calls. */
export type Need = "local" | "leader";

export interface Observer {
  isBusy(): boolean;
  /** `fellSilent` means that a working connection has stopped responding. */
  changed(fellSilent: boolean): void;
}

export class Node implements Owner {
  /** The latest failure, until the node responds again. */
  error: HoldfastError | undefined;
  isServing = true;
  readonly #connections = new Set<Connection>();
  readonly #avoidedUntil = { local: 0, leader: 0 };
  #failures = 0;
  #nextProbeAt = 0;

  constructor(
    readonly address: string,
    private readonly security: Security,
    private readonly observer: Observer,
  ) {}

  get connections(): Connection[] {
    return [...this.#connections];
  }

  get ready(): Connection | undefined {
    for (const connection of this.#connections) if (connection.isReady) return connection;
    return undefined;
  }

  /** Checks the node's health in the background, and returns the time at which that check started. */
  probe(): number {
    if (performance.now() < this.#nextProbeAt) return 0;
    const connection =
      this.connections.find(({ state }) => state === "up" || state === "unproven") ??
      new Connection(this.address, this.security, this);
    this.#connections.add(connection);
    return connection.check();
  }

  /** Ranks the node last for a while: the longer its failure has delayed a call, the longer. */
  avoid(need: Need, wastedMs: number): void {
    const until = performance.now() + Math.min(AVOID_MS + 2 * wastedMs, AVOID_MS_MAX);
    this.#avoidedUntil[need] = Math.max(this.#avoidedUntil[need], until);
  }

  isAvoided(need: Need, now: number): boolean {
    return !this.isServing || now < this.#avoidedUntil[need];
  }

  isBusy(): boolean {
    return this.observer.isBusy();
  }

  responded(connection: Connection, isServing: boolean): void {
    if ((this.ready ?? connection) !== connection) return connection.retire();
    connection.state = "up";
    this.error = undefined;
    this.isServing = isServing;
    this.#failures = 0;
    this.#nextProbeAt = isServing ? 0 : performance.now() + PROBE_PAUSE_MS_MAX;
    this.observer.changed(false);
  }

  failed(error: HoldfastError, fellSilent: boolean): void {
    this.error = error;
    this.#nextProbeAt = performance.now() + Math.min(PROBE_PAUSE_MS * 2 ** this.#failures++, PROBE_PAUSE_MS_MAX);
    this.observer.changed(fellSilent);
  }

  closed(connection: Connection): void {
    this.#connections.delete(connection);
  }
}
