"""Errors, from what a node answered or from how the connection to it ended."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from . import error as errors
from .details_pb2 import ErrorInfo, RetryInfo, Status
from .error import Applied, Error
from .shards import ShardLeaders
from .token import InvalidToken, Token

_DOMAIN = "holdfast"
#: Names the client address of the leader of the request's shard.
_LEADER_HEADER = "holdfast-leader"
SHARD_LEADERS_HEADER = "holdfast-shard-leaders"
_DETAILS_HEADER = "grpc-status-details-bin"
#: How gRPC begins to say that it had no connection to send the call over. Should it say that in other words one day,
#: such a mutation is `UNKNOWN`, which is safe.
_NEVER_SENT = "failed to connect"
#: The codes that gRPC gives a stream that a proxy has reset or cut short. Nodes always add an `ErrorInfo`.
_PROXY_CODES = (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
_BROKEN_STREAM = re.compile("RST_STREAM|Stream removed")
#: A proxy refused the request itself, for example for its size.
_HTTP_CLIENT_ERROR = re.compile(r"status: 4\d\d")

_BY_REASON: Mapping[str, type[Error]] = {
    "NOT_BUILT": errors.NotBuilt,
    "TOO_LARGE": errors.TooLarge,
    "VERSION_CONFLICT": errors.Conflict,
    "CROSS_SLOT": errors.CrossSlot,
    "NOT_INTEGER": errors.NotInteger,
    "OVERFLOW": errors.Overflow,
    "LEASE_LOST": errors.LeaseLost,
    "MEMBERSHIP": errors.Membership,
    "TOKEN_EPOCH": errors.TokenEpoch,
    "COMPACTED": errors.OutOfRange,
    "TOO_SLOW": errors.OutOfRange,
    "TOKEN_AHEAD": errors.OutOfRange,
    "DISK_FULL": errors.DiskFull,
    "UPSTREAM_FAILED": errors.UpstreamFailed,
    "INVALID_FIELD": errors.InvalidArgument,
    "DEADLINE": errors.Deadline,
}
_BY_CODE: Mapping[grpc.StatusCode, type[Error]] = {
    grpc.StatusCode.UNIMPLEMENTED: errors.NotBuilt,
    grpc.StatusCode.RESOURCE_EXHAUSTED: errors.Overloaded,
    grpc.StatusCode.INVALID_ARGUMENT: errors.InvalidArgument,
    grpc.StatusCode.DEADLINE_EXCEEDED: errors.Deadline,
    grpc.StatusCode.UNAVAILABLE: errors.Unavailable,
    # Without our having cancelled: the node let go of the call, as when it stops.
    grpc.StatusCode.CANCELLED: errors.Unavailable,
    grpc.StatusCode.FAILED_PRECONDITION: errors.Conflict,
    grpc.StatusCode.ABORTED: errors.Conflict,
    grpc.StatusCode.UNAUTHENTICATED: errors.Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: errors.PermissionDenied,
}


def error_of(ended: grpc.RpcError, is_mutation: bool) -> Error:
    """Of a call that gRPC has ended, waited for by a thread or by an event loop."""
    code, message = ended.code(), ended.details() or ""
    headers = _headers(ended.trailing_metadata())
    info, retry = _details(headers.get(_DETAILS_HEADER, b""))
    is_proxys = info is None and code in _PROXY_CODES and not _HTTP_CLIENT_ERROR.search(message)
    if (info is None and code is grpc.StatusCode.UNAVAILABLE) or (is_proxys and _BROKEN_STREAM.search(message)):
        return _lost(message, is_mutation)
    reason, said = (info.reason, info.metadata) if info else ("", {})
    error = said_error(code, reason, message, said, retry.retry_delay.ToTimedelta() if retry else None)
    error.leader = error.leader or leader_of(headers.items())
    if is_proxys:
        error.is_retryable = True
    # Only a node's own word makes it a `NO`: a proxy's error says nothing of what became of the request.
    if is_mutation and said.get("applied") != Applied.NO.value:
        error.applied = Applied.UNKNOWN
    return error


def said_error(
    code: grpc.StatusCode, reason: str, message: str, said: Mapping[str, str], retry_after: timedelta | None
) -> Error:
    """As a node says it, with what it says beside."""
    kind = _BY_REASON.get(reason) or _BY_CODE.get(code, errors.Internal)
    error = kind(
        message or code.name,
        code=code,
        reason=reason or code.name,
        leader=said.get("leader") or None,
        field=said.get("field") or None,
        retry_after=retry_after,
    )
    if isinstance(error, errors.Conflict):
        error.version = _number(said.get("version"))
    elif isinstance(error, errors.OutOfRange):
        error.oldest = _token(said.get("oldest"))
    elif isinstance(error, errors.UpstreamFailed):
        error.upstream, error.failure = said.get("upstream"), said.get("class")
        error.status = _number(said.get("status"))
    elif isinstance(error, errors.Unavailable) and (outage := _number(said.get("leaderless_ms"))) is not None:
        error.leaderless_for = timedelta(milliseconds=outage)
    return error


def key_error(wire: Any, is_mutation: bool = False) -> Error:
    """Converts the error of one key of a batch, one operation of a transaction, or one call of an exchange."""
    said = {**wire.metadata, "upstream": wire.upstream} if wire.upstream else wire.metadata
    retry_after = wire.retry_after.ToTimedelta() if wire.HasField("retry_after") else None
    error = said_error(status_code(wire.code), wire.reason, wire.message, said, retry_after)
    if is_mutation and said.get("applied") != Applied.NO.value:
        error.applied = Applied.UNKNOWN
    return error


def status_code(number: int) -> grpc.StatusCode:
    """By its number on the wire."""
    return next((code for code in grpc.StatusCode if code.value[0] == number), grpc.StatusCode.UNKNOWN)


def leader_of(headers: Iterable[Any] | None) -> str | None:
    return _headers(headers).get(_LEADER_HEADER) or None


def shard_leaders_of(headers: Iterable[Any] | None) -> ShardLeaders | None:
    text = _headers(headers).get(SHARD_LEADERS_HEADER)
    return parse_shard_leaders(text) if text else None


@functools.lru_cache(maxsize=8)
def parse_shard_leaders(text: str) -> ShardLeaders | None:
    """A client that cannot reach the holders gets the same text with every read."""
    return ShardLeaders.parse(text)


def deadline(total: float, applied: Applied = Applied.NO) -> errors.Deadline:
    message = f"no response within {total:g} s"
    return errors.Deadline(message, code=grpc.StatusCode.DEADLINE_EXCEEDED, reason="DEADLINE", applied=applied)


def timed_out(is_mutation: bool) -> Error:
    """Returns what gRPC reports for a request that was sent and had no response in time."""
    error = said_error(grpc.StatusCode.DEADLINE_EXCEEDED, "", "Deadline Exceeded", {}, None)
    error.applied = Applied.UNKNOWN if is_mutation else Applied.NO
    return error


def connection_lost(why: str, is_mutation: bool) -> errors.Unavailable:
    code, applied = grpc.StatusCode.UNAVAILABLE, Applied.UNKNOWN if is_mutation else Applied.NO
    return errors.Unavailable(f"the connection was lost: {why}", code=code, reason="CONNECTION", applied=applied)


def no_answer(address: str, within: float) -> errors.Unavailable:
    """An attempt was cancelled, because another node responded first."""
    message = f"{address} did not respond within {within:.1f} s"
    return errors.Unavailable(message, code=grpc.StatusCode.UNAVAILABLE, reason="NO_ANSWER")


def unreachable(address: str, why: str) -> errors.Connect:
    """A node did not respond to a probe, so the call was not sent to it."""
    return errors.Connect(f"cannot connect to {address}: {why}", code=grpc.StatusCode.UNAVAILABLE, reason="CONNECT")


def watch_ended(why: str) -> errors.Unavailable:
    """A watch goes on elsewhere."""
    return errors.Unavailable(why, code=grpc.StatusCode.UNAVAILABLE, reason="CONNECTION")


def too_large(field: str | None, message: str) -> errors.TooLarge:
    """Refused here: it would not fit a message."""
    return errors.TooLarge(message, code=grpc.StatusCode.RESOURCE_EXHAUSTED, reason="TOO_LARGE", field=field)


def _lost(message: str, is_mutation: bool) -> Error:
    if message.startswith(_NEVER_SENT):
        return errors.Connect(message, code=grpc.StatusCode.UNAVAILABLE, reason="CONNECT")
    return connection_lost(message, is_mutation)


def _headers(metadata: Iterable[Any] | None) -> dict[str, Any]:
    """gRPC's own types for it differ, and are no mappings; all are pairs."""
    return {name: value for name, value in metadata or ()}


def _details(header: str | bytes) -> tuple[ErrorInfo | None, RetryInfo | None]:
    """What is no node's word is left out."""
    info = retry = None
    try:
        status = Status.FromString(header) if isinstance(header, bytes) else Status()
    except DecodeError:
        status = Status()
    for detail in status.details:
        name = detail.type_url.rpartition("/")[2]
        if name == "google.rpc.ErrorInfo":
            found = ErrorInfo.FromString(detail.value)
            info = found if found.domain == _DOMAIN else info
        elif name == "google.rpc.RetryInfo":
            retry = RetryInfo.FromString(detail.value)
    return info, retry


def _number(text: str | None) -> int | None:
    return int(text) if text and text.isdigit() else None


def _token(text: str | None) -> Token | None:
    try:
        return Token.parse(text) if text else None
    except InvalidToken:
        return None
