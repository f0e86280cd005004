/** Gets and batches: from the near cache where it may serve them, and otherwise from the cluster. */

import { performance } from "node:perf_hooks";
import { HoldfastError } from "./errors";
import type { NearCache } from "./near";
import { Token, type SessionToken } from "./token";
import type { Options, Transport } from "./transport";
import { Reader } from "./wire/protobuf";
import { BATCH_GET, encodeRead, GET, KEYS_MAX, ReadResponse } from "./wire/reads";

export interface ReadPlan extends Options {
  /** The encoded options that the node must evaluate. Only a read without any uses the near cache. */
  fields: Buffer | undefined;
  /** Whether the read has `session` consistency. */
  sendsToken: boolean;
  /** Whether the read is sent again if the cluster refuses the session's token. */
  survivesRestore: boolean;
}

/** Keys are in Latin-1. Each read adds its result to its session's token. */
export class Reads {
  constructor(
    private readonly transport: Transport,
    private readonly near: NearCache | undefined,
  ) {}

  /** Returns the key's near entry, if that may be served. A hit needs no promise unless the event loop is overdue. */
  getNear(session: SessionToken, key: string): ReadResponse | undefined | Promise<ReadResponse | undefined> {
    const { near } = this;
    if (!near) return undefined;
    const now = near.now();
    const turn = near.pacer.overdueTurn(now);
    return turn ? turn.then(() => near.get(session, key, near.now())) : near.get(session, key, now);
  }

  getRemote(session: SessionToken, key: string, plan: ReadPlan): Promise<ReadResponse> {
    return this.#send(GET, session, [key], plan);
  }

  async batchGet(session: SessionToken, keys: string[], plan: ReadPlan): Promise<ReadResponse> {
    const { near } = this;
    if (!near || plan.fields || keys.length > KEYS_MAX) return this.#send(BATCH_GET, session, keys, plan);
    await near.pacer.overdueTurn(near.now());
    const startedAt = near.now();
    const isNear = keys.map((key) => near.has(session, key, startedAt));
    const missing = keys.filter((_, index) => !isNear[index]);
    if (missing.length === keys.length) return this.#send(BATCH_GET, session, keys, plan);
    const remote = missing.length ? await this.#send(BATCH_GET, session, missing, plan) : undefined;

    // The near entries are taken last, because they may end while the other keys are read.
    const now = remote ? near.now() : startedAt;
    const entries = [];
    let replica = remote?.replica;
    let taken = 0;
    for (const [index, key] of keys.entries()) {
      const hit = isNear[index] ? near.get(session, key, now) : undefined;
      if (isNear[index] && !hit) {
        const timeoutMs = Math.max((plan.timeoutMs ?? this.transport.settings.timeoutMs) - (now - startedAt), 1);
        return this.#send(BATCH_GET, session, keys, { ...plan, timeoutMs });
      }
      entries.push(hit ? hit.entry : remote!.entries[taken++]!);
      replica ??= hit?.replica;
    }
    return new ReadResponse(entries, replica!, new Token(new Reader(session.bytes)));
  }

  /** Drops the near entry of a key that the client writes. No token covers a write that fails, or that of a stub. */
  forget({ key }: { key?: Buffer }): void {
    if (key) this.near?.drop(key.toString("latin1"));
  }

  async #send(method: typeof GET, session: SessionToken, keys: string[], plan: ReadPlan): Promise<ReadResponse> {
    const tracker = plan.fields ? undefined : this.near;
    const sentAt = performance.now();
    const { epoch } = session;
    const body = encodeRead(keys, plan.sendsToken ? session.bytes : undefined, plan.fields);
    let response;
    try {
      response = await this.transport.request({ method, body, keys, tracker }, plan);
    } catch (error) {
      if (!plan.sendsToken || !session.resetIfRefused(error, epoch) || !plan.survivesRestore) throw error;
      return this.#send(method, session, keys, { ...plan, survivesRestore: false });
    }
    session.merge(response.token);
    const { lagMs } = response.replica;
    if (lagMs === undefined) return response;
    const verifiedWithinMs = lagMs + Math.ceil(performance.now() - sentAt);
    for (const entry of response.entries) {
      if (!(entry instanceof HoldfastError)) entry.verifiedWithinMs = verifiedWithinMs;
    }
    return response;
  }
}
