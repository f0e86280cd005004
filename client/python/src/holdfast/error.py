"""What can go wrong with a call, typed. Answers the two questions every caller has: may I try again, and did it happen?
Must never know how a call was routed.
"""

from __future__ import annotations

import enum
from datetime import timedelta

import grpc

from .answer import LastError
from .token import Token


class Applied(str, enum.Enum):
    """Whether a failed mutation may have changed something."""

    #: It changed nothing and never will.
    NO = "no"
    #: It may have happened, or may still happen.
    UNKNOWN = "unknown"


class Error(Exception):
    """Why a call failed. Each kind is a class of its own."""

    #: Whether the same call may succeed later, though nothing about it is changed. The client has tried again as often
    #: as that made sense; `retry_after` may say more. For a mutation whose `applied` is `UNKNOWN`, trying again may do
    #: it twice.
    is_retryable = False

    def __init__(
        self,
        message: str,
        *,
        code: grpc.StatusCode = grpc.StatusCode.INTERNAL,
        reason: str = "INTERNAL",
        applied: Applied = Applied.NO,
        leader: str | None = None,
        field: str | None = None,
        retry_after: timedelta | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        #: The stable word for the cause, which `holdfast errors` explains; or for this side of the wire `CONNECT`,
        #: `CONNECTION` (lost) or `NO_ANSWER`.
        self.reason = reason
        #: Whether the failed call may have changed something: `NO` for every read.
        self.applied = applied
        #: Where writes go, as far as the answering node knows.
        self.leader = leader
        #: What was wrong with the request, by its name in the `.proto`.
        self.field = field
        #: How long to wait before the same call, where the node knew.
        self.retry_after = retry_after

    def __str__(self) -> str:
        return f"{self.message} ({self.reason})"


class InvalidArgument(Error):
    """The request is wrong; `field` names where."""


class NotBuilt(Error):
    """A field or method whose feature is not built."""


class TooLarge(Error):
    """A value or a batch over its bound."""


class Conflict(Error):
    """`if_version` or `if_absent` did not hold."""

    #: The key's version now: what the next try may name, without another read; 0 if the key has no value.
    version: int | None = None


class CrossSlot(InvalidArgument):
    """The cluster has several shards, and the keys of an atomic request belong to different slots."""


class NotInteger(Error):
    """The value to increment is not a decimal integer. In a transaction, `field` names the operation."""


class Overflow(Error):
    """The sum does not fit in a signed 64-bit integer. In a transaction, `field` names the operation."""


class LeaseLost(Error):
    """The lease expired, or the key was written or deleted after it was granted. The value was not stored."""


class Membership(Error):
    """The members cannot do that now, as while one of them runs an earlier version."""


class TokenEpoch(Error):
    """The session's token is from before a restore. The client has let go of its own: the next call begins a new
    session.
    """


class OutOfRange(Error):
    """A watch cannot begin, or go on, after its token: what came next is not kept any more (`COMPACTED`), was read too
    slowly (`TOO_SLOW`), or never was (`TOKEN_AHEAD`, which a read is told too). Begin anew, with the first state.
    """

    #: Where the node could go on, without what lies between.
    oldest: Token | None = None


class Overloaded(Error):
    """Too many requests in flight or waiting."""

    is_retryable = True


class DiskFull(Error):
    """The disk limit or the `max_bytes` of the key's policy is reached, and nothing can be evicted."""

    is_retryable = True


class Unavailable(Error):
    """The node cannot answer now: no leader, no quorum, not ready, connection lost. `reason` says which."""

    is_retryable = True

    #: How long the node has had no leader, if it failed the call at once for that reason.
    leaderless_for: timedelta | None = None


class UpstreamFailed(Error):
    """The upstream behind the key failed, and nothing is stored that would do for the read."""

    is_retryable = True

    #: The upstream's name.
    upstream: str | None = None
    #: How it failed, never in the upstream's words: `CONNECT`, `TIMEOUT`, `STATUS`, …
    failure: str | None = None
    #: The upstream's status, where it failed with one.
    status: int | None = None


class Deadline(Error):
    """The call's time ran out."""

    is_retryable = True


class Connect(Error):
    """No connection could be made to any endpoint, so nothing was sent."""

    is_retryable = True


class Unauthenticated(Error):
    """Nobody has the credentials that were shown, or without any this is not allowed."""


class PermissionDenied(Error):
    """The cluster knows the client, which may not do this."""


class Internal(Error):
    """A bug of ours, on the node or here. If `is_retryable` is true, the error came from a proxy instead."""


class Failing(Error):
    """Whoever tried last could not make the value, and nobody is to try again yet."""

    is_retryable = True

    last_error: LastError | None = None
