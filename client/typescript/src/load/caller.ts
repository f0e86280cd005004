/** One get-or-load call, and what it can end with. */

import * as convert from "../convert";
import { hasReason } from "../errors";
import type { GetRequest } from "../generated/holdfast/v1/GetRequest";
import type { GetResponse__Output as Response } from "../generated/holdfast/v1/GetResponse";
import { cache } from "../schema";
import type { SessionToken } from "../token";
import type { Options, Transport } from "../transport";
import type { Bytes, Loaded, LoadOptions } from "../types";
import type { LoadResult } from "./result";

/** The end of a caller's wait for a flight. A fallback replaces a `failed` error, but not a `fatal` one. */
export type Outcome = {
  /** Callers that arrived after this time start over, except for the flight's starter. Unset for all callers. */
  cutoff?: number | undefined;
  token?: Buffer | undefined;
} & ({ kind: "entry"; entry: Loaded } | { kind: "failed" | "fatal"; error: unknown } | { kind: "start_over" });

export const STARTER_ONLY = -Infinity;

export class Caller {
  readonly arrivedAt = performance.now();
  readonly key: Buffer;
  /** The key in Latin-1, for use in maps. */
  readonly name: string;
  readonly fields: ReturnType<typeof convert.valueFields>;
  readonly signal: AbortSignal | undefined;
  readonly timeoutMs: number | undefined;
  readonly leaseTimeoutMs: number | undefined;
  /** The end of `timeoutMs`, once the caller has begun to wait for another's load. */
  waitsUntil: number | undefined;

  constructor(
    private readonly transport: Transport,
    readonly session: SessionToken,
    key: Bytes,
    readonly load: (signal: AbortSignal) => Promise<LoadResult<Buffer>>,
    options: LoadOptions,
    readonly acceptsNotFound: boolean,
  ) {
    this.key = convert.bytes("key", key);
    this.name = this.key.toString("latin1");
    this.fields = convert.valueFields(options);
    this.signal = options.signal;
    this.timeoutMs = options.timeoutMs == null ? undefined : convert.timeout(options.timeoutMs);
    this.leaseTimeoutMs = options.leaseTimeoutMs;
    convert.duration("leaseTimeoutMs", this.leaseTimeoutMs);
  }

  /** Sends a Get for the key in the caller's session. */
  async get(fields: GetRequest, plan: Options): Promise<Response> {
    const options = { ...plan, timeoutMs: this.timeoutMs, failFast: true };
    const send = (token: Buffer) => this.transport.unary(cache.Get, { ...fields, key: this.key, token }, options);
    let response;
    try {
      response = await this.session.use(send);
    } catch (error) {
      if (!hasReason(error, "TOKEN_EPOCH", "TOKEN_AHEAD")) throw error;
      // The session has just started afresh.
      response = await this.session.use(send);
    }
    this.session.merge(response.token);
    return response;
  }

  /** Returns the response's result, if this caller can use it. A placeholder is not one. */
  entry({ answer }: Response): Loaded | undefined {
    if (!answer) return undefined;
    const { value, state } = answer;
    const ageMs = Number(answer.ageMs);
    if (state === "STATE_NEGATIVE" && this.acceptsNotFound) return { value: undefined, state: "negative", ageMs };
    if (!value || state === "STATE_PLACEHOLDER") return undefined;
    if (state === "STATE_STALE_ON_ERROR") return { value, state: "stale_on_error", ageMs };
    return { value, state: state === "STATE_STALE" ? "stale" : "fresh", ageMs };
  }
}
