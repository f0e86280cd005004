/** Get-or-load for all sessions of a client. docs/dev/loading.md in the repository has the contract. */

import type { Reads } from "../reads";
import type { Transport } from "../transport";
import type { Loaded } from "../types";
import type { Caller } from "./caller";
import { Failures } from "./failures";
import { Flight } from "./flight";
import { Load, type Shared } from "./load";
import { Outage } from "./outage";
import type { Outcome } from "./outcome";
import { Standby } from "./standby";

/** What a write changes. With no field, that may be any key. */
export interface Change {
  key?: Buffer;
  prefix?: Buffer;
  tag?: string;
}

export class Loads {
  /** The flights that admit callers. */
  readonly #flights = new Map<string, Flight>();
  readonly #readOutage: Outage;
  readonly #shared: Shared;

  constructor(
    private readonly transport: Transport,
    private readonly reads: Reads,
  ) {
    this.#readOutage = new Outage(transport, "read");
    this.#shared = {
      transport,
      leaseOutage: new Outage(transport, "lease"),
      standby: new Standby(transport),
      failures: new Failures(transport.closing),
    };
  }

  async run(caller: Caller): Promise<Loaded> {
    const read = (signal: AbortSignal | undefined) => caller.get(undefined, { need: "local", signal });
    for (;;) {
      this.#throwIfEnded(caller);
      // A near hit says nothing about an outage.
      let near = this.reads.getNear(caller.session, caller.name);
      if (near instanceof Promise) near = await near;
      const response = near ?? (await this.#readOutage.attempt(read, caller.signal));
      let stored = response && caller.entry(response);
      if (caller.followsChange && stored?.state.startsWith("stale")) stored = undefined;
      if (stored && stored.state !== "stale_on_error") {
        if (stored.state !== "stale" && !response?.entry.refreshDue) return stored;
        if (!caller.awaitsRefresh) {
          void this.#refresh(caller, stored);
          return stored;
        }
      }
      this.#throwIfEnded(caller);
      caller.fallback = stored;
      const outcome = await this.#obtain(caller, stored, response !== undefined);
      if (outcome.kind === "start_over") continue;
      if (outcome.kind === "entry") return caller.accept(outcome.entry, outcome.isStale);
      if (outcome.kind === "fatal" || !caller.fallback) throw outcome.error;
      this.transport.warn("a load failed, so the stale value is served", outcome.error);
      return caller.accept(caller.fallback);
    }
  }

  /** Keeps later callers out of the flights that may have read the source before this client's write. */
  closeFlights({ key, prefix, tag }: Change): void {
    if (this.#flights.size === 0) return;
    if (key) return this.#flights.get(key.toString("latin1"))?.close();
    // A loader's result can have any tag.
    if (tag) return this.#flights.forEach((flight) => flight.noteTagChange());
    const start = prefix?.toString("latin1") ?? "";
    for (const [name, flight] of this.#flights) if (name.startsWith(start)) flight.close();
  }

  #throwIfEnded(caller: Caller): void {
    caller.signal?.throwIfAborted();
    this.transport.closing.throwIfAborted();
  }

  #obtain(caller: Caller, fallback: Loaded | undefined, hasRead: boolean): Outcome | Promise<Outcome> {
    if (caller.isReentrant) {
      if (fallback?.state === "fresh") return { kind: "entry", entry: fallback };
      // The key's flight and lease wait for this call, so it gets a flight of its own and no lease.
      return this.#start(new Flight(this.transport.closing), caller, undefined, false);
    }
    this.#flights.get(caller.name)?.closeIfOutdated(hasRead);
    const running = this.#flights.get(caller.name);
    if (!running) return this.#start(this.#open(caller.name), caller, fallback, hasRead);
    if (!fallback) return running.join(caller);
    if (fallback.state !== "stale_on_error") return { kind: "entry", entry: fallback };
    // The running load may hang, so this caller leaves the wait to the node, which limits it.
    return this.#start(new Flight(this.transport.closing), caller, fallback, hasRead);
  }

  async #refresh(caller: Caller, stored: Loaded): Promise<void> {
    if (this.#flights.has(caller.name) || this.transport.closing.aborted) return;
    const outcome = await this.#start(this.#open(caller.name), caller, stored, true, true);
    if ("error" in outcome) this.transport.warn("a background refresh failed", outcome.error);
  }

  #open(name: string): Flight {
    const flight = new Flight(this.transport.closing, () => this.#flights.delete(name));
    this.#flights.set(name, flight);
    return flight;
  }

  #start(flight: Flight, starter: Caller, fallback: Loaded | undefined, asksForLease: boolean, isBackground = false) {
    const outcome = flight.join(starter, isBackground);
    const load = new Load(this.#shared, flight, starter).run(fallback, asksForLease);
    this.transport.track(load).then(
      (ending) => flight.end(ending),
      (error: unknown) => flight.end({ outcome: { kind: "fatal", error } }),
    );
    return outcome;
  }
}
