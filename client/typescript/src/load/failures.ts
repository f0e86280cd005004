/**
 * The errors of this client's latest failed loads, which explain a key's backoff to later callers.
 * An error can hold a connection, so it is dropped when its backoff ends.
 */

import { status } from "@grpc/grpc-js";
import { performance } from "node:perf_hooks";
import { onAbort } from "../abort";
import { HoldfastError } from "../errors";
import type { Timestamp__Output as Timestamp } from "../generated/google/protobuf/Timestamp";
import type { LastError__Output as LastError } from "../generated/holdfast/v1/LastError";

const CAPACITY = 1024;
/** An error that is this much older than the backoff is long did not cause it. */
const TOLERANCE_MS = 1000;

/** The backoff that is assumed until the cluster reports it. */
const BACKOFF_MS_ASSUMED = 60_000;

export class Failures {
  readonly #errors = new Map<string, { cause: unknown; at: number; timer: NodeJS.Timeout }>();

  constructor(closing: AbortSignal) {
    onAbort(closing, () => this.#errors.forEach((_, name) => this.forget(name)));
  }

  /** Returns a function that takes the length of the error's backoff. */
  remember(name: string, cause: unknown): (backoffMs: number) => void {
    this.forget(name);
    const failure = { cause, at: performance.now(), timer: this.#forgetAfter(name, BACKOFF_MS_ASSUMED) };
    this.#errors.set(name, failure);
    if (this.#errors.size > CAPACITY) this.forget(this.#errors.keys().next().value!);
    return (backoffMs) => {
      if (this.#errors.get(name) !== failure) return;
      if (backoffMs === 0) return this.forget(name);
      clearTimeout(failure.timer);
      failure.timer = this.#forgetAfter(name, backoffMs);
    };
  }

  forget(name: string): void {
    clearTimeout(this.#errors.get(name)?.timer);
    this.#errors.delete(name);
  }

  backoffError(name: string, { at, nextAttempt }: LastError): HoldfastError {
    const error = new HoldfastError(
      "FAILING",
      status.UNAVAILABLE,
      "the key's last load failed; retry after its backoff",
    );
    const own = this.#errors.get(name);
    const backoffMs = at && nextAttempt ? milliseconds(nextAttempt) - milliseconds(at) : 0;
    if (own && performance.now() - own.at <= backoffMs + TOLERANCE_MS) error.cause = own.cause;
    return error;
  }

  #forgetAfter(name: string, backoffMs: number): NodeJS.Timeout {
    return setTimeout(() => this.forget(name), backoffMs + TOLERANCE_MS).unref();
  }
}

function milliseconds({ seconds, nanos }: Timestamp): number {
  return Number(seconds) * 1000 + nanos / 1e6;
}
