/** The errors of this client's latest failed loads, which explain a key's backoff to later callers. */

import { status } from "@grpc/grpc-js";
import { HoldfastError } from "../errors";
import type { Timestamp__Output as Timestamp } from "../generated/google/protobuf/Timestamp";
import type { LastError__Output as LastError } from "../generated/holdfast/v1/LastError";

const CAPACITY = 1024;
/** An error that is this much older than the backoff is long did not cause it. */
const TOLERANCE_MS = 1000;

export class Failures {
  readonly #errors = new Map<string, { cause: unknown; at: number }>();

  remember(name: string, cause: unknown): void {
    this.forget(name);
    this.#errors.set(name, { cause, at: performance.now() });
    if (this.#errors.size > CAPACITY) this.forget(this.#errors.keys().next().value!);
  }

  forget(name: string): void {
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
}

function milliseconds({ seconds, nanos }: Timestamp): number {
  return Number(seconds) * 1000 + nanos / 1e6;
}
