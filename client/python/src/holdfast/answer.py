"""What calls answer with: the messages of the contract as types that read well. Knows no network."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Generic, TypeVar

from .times import Seconds, instant, milliseconds, span
from .token import Token
from .v1 import cache_pb2 as v1

T = TypeVar("T")


class Consistency(enum.Enum):
    """How much a read must have seen. `Bounded` is one more."""

    #: Reads its own writes and never goes backwards: the client sends what it has seen with every read.
    SESSION = v1.CONSISTENCY_SESSION
    #: A committed prefix, however old. Answers from memory even on an isolated node.
    LOCAL = v1.CONSISTENCY_LOCAL
    #: Sees every write acknowledged before the call, on any node.
    LINEARIZABLE = v1.CONSISTENCY_LINEARIZABLE


@dataclass(frozen=True)
class Bounded:
    """All that was acknowledged until so long ago, without clocks that agree. Answers from memory while that is proven,
    also on an isolated node.
    """

    max_staleness: timedelta

    def __init__(self, max_staleness: Seconds) -> None:
        object.__setattr__(self, "max_staleness", span(max_staleness))


class State(enum.Enum):
    """What an answer is."""

    #: Inside its lifetime.
    FRESH = "FRESH"
    #: Past its lifetime, inside `stale_while_revalidate`.
    STALE = "STALE"
    #: Past that, inside `stale_if_error`: no better value could be had in time.
    STALE_ON_ERROR = "STALE_ON_ERROR"
    #: The upstream said there is no such thing.
    NEGATIVE = "NEGATIVE"
    #: The policy's placeholder: nothing is stored, and the reader does not wait for the first fetch.
    PLACEHOLDER = "PLACEHOLDER"
    #: Nothing to serve.
    MISS = "MISS"
    #: A state of a later version of the contract.
    UNKNOWN = "UNKNOWN"


class Role(enum.Enum):
    LEADER = "LEADER"
    VOTER = "VOTER"
    LEARNER = "LEARNER"
    #: Not known to the node that answered, or a role of a later version.
    UNKNOWN = "UNKNOWN"


@dataclass(frozen=True)
class LastError:
    """A failure of what makes a key's values, by class."""

    #: As in the contract: `CONNECT`, `TIMEOUT`, `STATUS`, `LEASE`, …
    failure: str
    #: The upstream's status, for class `STATUS`.
    status: int | None
    at: datetime | None
    #: Failures in a row.
    count: int
    next_attempt: datetime | None


@dataclass(frozen=True)
class Answer(Generic[T]):
    """One key's answer."""

    #: None on a miss.
    value: T | None
    state: State
    #: The revision of the value: what `if_version` compares. 0 on a miss.
    version: int
    #: Since the value was fetched or set.
    age: timedelta
    #: Until the value stops being fresh, negative once it has; None if it never does, and on a miss.
    ttl: timedelta | None
    #: Until the value is served no more. None if never, and on a miss.
    expires_in: timedelta | None
    #: Past its refresh point.
    refresh_due: bool
    #: A fetch of the key is known to be under way.
    refreshing: bool
    #: False for a fetched value that could not be stored.
    stored: bool
    #: The upstream behind the key.
    upstream: str | None
    #: The last fetch failed, or nobody asks the upstream and why; also without a value.
    last_error: LastError | None
    content_type: str | None


@dataclass(frozen=True)
class Replica:
    """Who answered, and how far behind it may be."""

    node_id: int
    region: str
    role: Role
    #: The answer reflects every command up to this revision of the key's shard.
    revision: int
    #: The answer has all that was acknowledged until so long ago; None if nothing proves any.
    lag: timedelta | None
    #: The replica is behind what the read asked for, and answered because of `serve_behind` or failover mode.
    stale: bool


@dataclass(frozen=True)
class Found:
    """A `get` answered."""

    answer: Answer[bytes]
    replica: Replica
    token: Token

    @property
    def value(self) -> bytes | None:
        """None on a miss."""
        return self.answer.value

    @property
    def state(self) -> State:
        return self.answer.state


@dataclass(frozen=True)
class Stored:
    """A value acknowledged: a quorum has it on disk."""

    #: The version of the value now stored.
    version: int
    replica: Replica
    token: Token


@dataclass(frozen=True)
class Done:
    """A `touch`, a `delete`, an `invalidate` or an `abandon` acknowledged."""

    #: Whether there was a value that would have been served, or a lease; false for more than one key.
    existed: bool
    replica: Replica
    token: Token


_STATES = {v1.State.Value(f"STATE_{state.name}"): state for state in State if state is not State.UNKNOWN}
_ROLES = {v1.Role.Value(f"ROLE_{role.name}"): role for role in Role if role is not Role.UNKNOWN}
_FAILURES = {number: name[len("FAILURE_CLASS_") :] for name, number in v1.FailureClass.items()}


def answer_of(wire: v1.Answer) -> Answer[bytes]:
    return Answer(
        value=wire.value if wire.HasField("value") else None,
        state=_STATES.get(wire.state, State.UNKNOWN),
        version=wire.version,
        age=milliseconds(wire.age_ms),
        ttl=milliseconds(wire.ttl_ms) if wire.HasField("ttl_ms") else None,
        expires_in=milliseconds(wire.expires_in_ms) if wire.HasField("expires_in_ms") else None,
        refresh_due=wire.refresh_due,
        refreshing=wire.refreshing,
        stored=wire.stored,
        upstream=wire.upstream or None,
        last_error=last_error_of(wire.last_error) if wire.HasField("last_error") else None,
        content_type=wire.content_type or None,
    )


def replica_of(wire: v1.Replica) -> Replica:
    return Replica(
        node_id=wire.node_id,
        region=wire.region,
        role=role_of(wire.role),
        revision=wire.revision,
        lag=milliseconds(wire.replica_lag_ms) if wire.HasField("replica_lag_ms") else None,
        stale=wire.stale,
    )


def role_of(wire: v1.Role) -> Role:
    return _ROLES.get(wire, Role.UNKNOWN)


def last_error_of(wire: v1.LastError) -> LastError:
    return LastError(
        failure=_FAILURES.get(getattr(wire, "class"), "UNKNOWN"),
        status=wire.status or None,
        at=instant(wire.at) if wire.HasField("at") else None,
        count=wire.count,
        next_attempt=instant(wire.next_attempt) if wire.HasField("next_attempt") else None,
    )
