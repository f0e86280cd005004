/** Get-or-load for all sessions of a client. docs/dev/loading.md in the repository has the contract. */

import { deadlineError } from "../errors";
import type { Transport } from "../transport";
import type { Loaded } from "../types";
import type { Caller } from "./caller";
import { Failures } from "./failures";
import { Flight } from "./flight";
import { Load, type Shared } from "./load";
import { Outage } from "./outage";
import { Standby } from "./standby";

/** The cluster accepts no result after this time. */
const REFRESH_MS_MAX = 300_000;

export class Loads {
  /** The flights that admit callers. */
  readonly #flights = new Map<string, Flight>();
  readonly #readOutage: Outage;
  readonly #shared: Shared;

  constructor(private readonly transport: Transport) {
    this.#readOutage = new Outage(transport, "read");
    this.#shared = {
      transport,
      leaseOutage: new Outage(transport, "lease"),
      standby: new Standby(transport),
      failures: new Failures(),
    };
  }

  async run(caller: Caller): Promise<Loaded> {
    const read = (signal: AbortSignal | undefined) => caller.get({}, { need: "local", signal });
    for (;;) {
      this.#throwIfEnded(caller);
      const response = await this.#readOutage.attempt(read, caller.signal);
      const stored = response && caller.entry(response);
      if (stored && stored.state !== "stale_on_error") {
        if (stored.state === "stale" || response.answer?.refreshDue) void this.#refresh(caller, stored);
        return stored;
      }
      this.#throwIfEnded(caller);
      const entry = await this.#share(caller, stored, response !== undefined);
      if (entry) return entry;
    }
  }

  #throwIfEnded(caller: Caller): void {
    caller.signal?.throwIfAborted();
    this.transport.closing.throwIfAborted();
  }

  /** Waits for the key's flight. Returns undefined if the caller must start over. */
  async #share(caller: Caller, fallback: Loaded | undefined, hasRead: boolean): Promise<Loaded | undefined> {
    const running = this.#flights.get(caller.name);
    if (running && fallback) return fallback;
    const outcome = await (running?.join(caller, caller.signal) ??
      this.#start(caller, caller.signal, fallback, hasRead));
    if (outcome.token) caller.session.merge(outcome.token);
    if (outcome.kind === "start_over") return undefined;
    if (running && caller.arrivedAt > (outcome.cutoff ?? Infinity)) return undefined;
    if (outcome.kind === "entry") {
      const { entry } = outcome;
      if (entry.value) return { ...entry, value: Buffer.from(entry.value) };
      return caller.acceptsNotFound ? { ...entry } : undefined;
    }
    if (outcome.kind === "fatal" || !fallback) throw outcome.error;
    this.transport.warn("a load failed, so the stale value is served", outcome.error);
    return fallback;
  }

  /** Waits for a flight in place of a caller that has returned the stored entry. */
  async #refresh(caller: Caller, stored: Loaded): Promise<void> {
    if (this.#flights.has(caller.name) || this.transport.closing.aborted) return;
    const expired = new AbortController();
    const expire = () => expired.abort(deadlineError("the loader has run for 5 minutes"));
    const timer = setTimeout(expire, REFRESH_MS_MAX).unref();
    const outcome = await this.#start(caller, expired.signal, stored, true);
    clearTimeout(timer);
    if (outcome.token) caller.session.merge(outcome.token);
    if ("error" in outcome) this.transport.warn("a background refresh failed", outcome.error);
  }

  #start(starter: Caller, signal: AbortSignal | undefined, fallback: Loaded | undefined, asksForLease: boolean) {
    const flight = new Flight(starter, this.transport.closing, () => this.#flights.delete(starter.name));
    this.#flights.set(starter.name, flight);
    const outcome = flight.join(starter, signal);
    const load = new Load(this.#shared, flight, starter).run(fallback, asksForLease);
    this.transport.track(load).then(
      (outcome) => flight.end(outcome),
      (error: unknown) => flight.end({ kind: "fatal", error }),
    );
    return outcome;
  }
}
