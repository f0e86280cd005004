/** The client's error type, and its construction from gRPC statuses. */

import { status, type StatusObject } from "@grpc/grpc-js";
import type { Duration__Output } from "./generated/google/protobuf/Duration";
import type { KeyError__Output } from "./generated/holdfast/v1/KeyError";
import { details } from "./schema";

/** A failed call. Branch on `reason`, not on the message. */
export class HoldfastError extends Error {
  override readonly name = "HoldfastError";
  /** `unknown` if a failed write may have taken effect, or may still do so. */
  applied: "no" | "unknown" = "no";

  constructor(
    /** A node's reason, such as `VERSION_CONFLICT`, or the client's: `CONNECTION`, `CLOSED` or `FAILING`. */
    readonly reason: string,
    /** The gRPC status code. */
    readonly code: status,
    message: string,
    /** Details, such as the invalid `field` or the current `version`. */
    readonly metadata: Readonly<Record<string, string>> = {},
    /** The delay that the node suggests before a retry. */
    readonly retryAfterMs?: number,
  ) {
    super(message);
  }
}

/** The codes with which gRPC and proxies report a broken connection or stream. */
const TRANSPORT_CODES = [status.UNAVAILABLE, status.CANCELLED, status.INTERNAL, status.UNKNOWN];
const NODE_FAULTS = ["CONNECTION", "NO_LEADER", "NO_QUORUM", "BEHIND", "NOT_READY", "ACCESS_CHANGED"];

/** Returns whether another node might not have failed in this way. */
export function isNodeFault(error: unknown): boolean {
  return hasReason(error, ...NODE_FAULTS);
}

/** Returns whether the cluster could not serve a request that may be valid. */
export function isUnavailable(error: unknown): boolean {
  return isNodeFault(error) || hasReason(error, "DEADLINE", "OVERLOADED", "RATE_LIMITED");
}

export function hasReason(error: unknown, ...reasons: string[]): boolean {
  return error instanceof HoldfastError && reasons.includes(error.reason);
}

export function connectionError(message: string): HoldfastError {
  return new HoldfastError("CONNECTION", status.UNAVAILABLE, message);
}

export function deadlineError(message: string): HoldfastError {
  return new HoldfastError("DEADLINE", status.DEADLINE_EXCEEDED, message);
}

export function closedError(): HoldfastError {
  return new HoldfastError("CLOSED", status.CANCELLED, "the client is closed");
}

export function fromKeyError(error: KeyError__Output): HoldfastError {
  const metadata = error.upstream ? { ...error.metadata, upstream: error.upstream } : error.metadata;
  return new HoldfastError(error.reason, error.code, error.message, metadata, milliseconds(error.retryAfter));
}

export function fromStatus(ended: StatusObject, address: string): HoldfastError {
  const { info, retry } = decodeDetails(ended);
  if (info?.domain === "holdfast") {
    return new HoldfastError(info.reason, ended.code, ended.details, info.metadata, milliseconds(retry?.retryDelay));
  }
  const message = `${address}: ${ended.details}`;
  if (ended.code === status.DEADLINE_EXCEEDED) return deadlineError(message);
  return new HoldfastError(
    TRANSPORT_CODES.includes(ended.code) ? "CONNECTION" : status[ended.code],
    ended.code,
    message,
  );
}

function decodeDetails(ended: StatusObject) {
  try {
    const [trailer] = ended.metadata.get("grpc-status-details-bin");
    const all = trailer instanceof Buffer ? details.Status.deserialize(trailer).details : [];
    const find = (type: string) => all.find((detail) => detail.typeUrl.endsWith(`/google.rpc.${type}`))?.value;
    const [info, retry] = [find("ErrorInfo"), find("RetryInfo")];
    return { info: info && details.ErrorInfo.deserialize(info), retry: retry && details.RetryInfo.deserialize(retry) };
  } catch {
    // Malformed details are not a node's, so the status code decides.
    return {};
  }
}

function milliseconds(duration: Duration__Output | null | undefined): number | undefined {
  return duration ? Number(duration.seconds) * 1000 + duration.nanos / 1e6 : undefined;
}
