"""What calls answer with: the messages of the contract as types that read well. Knows no network."""

from __future__ import annotations

import enum
import functools
import math
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Generic, Optional, TypeVar

from .lazy import lazy_fields
from .times import Seconds, instant, milliseconds, span
from .token import Token
from .v1 import cache_pb2 as v1

T = TypeVar("T")
#: What the lazy fields of a read's result come from: the response or near entry, the encoded token, the seconds since
#: the request was sent, and for a near entry the age of its proof.
Reading = tuple[Any, bytes, float, Optional[float]]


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
    #: The answer reflects every write that was acknowledged more than this long before the call returned. None if
    #: nothing proves that, and for calls other than `get` and `batch_get`.
    verified_within: timedelta | None = field(default=None, compare=False)
    #: Whether the near cache served it.
    is_near: bool = field(default=False, compare=False)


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

    @functools.cached_property
    def value(self) -> bytes | None:
        """None on a miss."""
        return self.answer.value

    @property
    def state(self) -> State:
        return self.answer.state

    @property
    def verified_within(self) -> timedelta | None:
        return self.answer.verified_within

    @property
    def is_near(self) -> bool:
        return self.answer.is_near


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
_CURRENT = (v1.STATE_FRESH, v1.STATE_NEGATIVE)
_ROLES = {v1.Role.Value(f"ROLE_{role.name}"): role for role in Role if role is not Role.UNKNOWN}
_FAILURES = {number: name[len("FAILURE_CLASS_") :] for name, number in v1.FailureClass.items()}


def found_of(response: Any, elapsed: float) -> Found:
    """`elapsed` is the seconds since the request was sent."""
    wire = response.answer
    found = object.__new__(Found)
    fields = found.__dict__
    fields["value"] = wire.value or (b"" if wire.HasField("value") else None)
    fields["_reading"] = (response, response.token, elapsed, None)
    return found


def is_current(found: Any) -> bool:
    """Returns whether the result of `found_of` is a value or a "not found" that needs no refresh."""
    wire = found._reading[0].answer
    return wire.state in _CURRENT and not wire.refresh_due


def answer_of(wire: v1.Answer, reading: Reading | None = None) -> Answer[bytes]:
    answer = object.__new__(Answer)
    fields = answer.__dict__
    fields["value"] = wire.value or (b"" if wire.HasField("value") else None)
    fields["_wire"] = wire
    fields["_reading"] = reading
    return answer


def answer_in(found: Any) -> Answer[bytes]:
    """Returns the answer of a lazily built `Found`."""
    answer = object.__new__(Answer)
    fields = answer.__dict__
    fields["value"] = found.value
    fields["_reading"] = found._reading
    return answer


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


def _is_near(result: Any) -> bool:
    return result._reading is not None and result._reading[3] is not None


def _held_ms(answer: Any) -> int:
    """Returns how long the near cache has had the answer."""
    return math.ceil(answer._reading[2] * 1000) if _is_near(answer) else 0


def _time_left(answer: Any, name: str) -> timedelta | None:
    wire = answer._wire
    return milliseconds(getattr(wire, name) - _held_ms(answer)) if wire.HasField(name) else None


def _verified_within(result: Any) -> timedelta | None:
    if result._reading is None:
        return None
    response, _, elapsed, proof_age = result._reading
    if proof_age is not None:
        return timedelta(seconds=proof_age)
    lag = replica_of(response.replica).lag
    return None if lag is None else lag + timedelta(seconds=elapsed)


def _replica(found: Any) -> Replica:
    replica = replica_of(found._reading[0].replica)
    return replace(replica, lag=_verified_within(found), stale=False) if _is_near(found) else replica


lazy_fields(
    Answer,
    _wire=lambda answer: answer._reading[0].answer,
    state=lambda answer: _STATES.get(answer._wire.state, State.UNKNOWN),
    version=lambda answer: answer._wire.version,
    age=lambda answer: milliseconds(answer._wire.age_ms + _held_ms(answer)),
    ttl=lambda answer: _time_left(answer, "ttl_ms"),
    expires_in=lambda answer: _time_left(answer, "expires_in_ms"),
    refresh_due=lambda answer: answer._wire.refresh_due,
    refreshing=lambda answer: answer._wire.refreshing,
    stored=lambda answer: answer._wire.stored,
    upstream=lambda answer: answer._wire.upstream or None,
    last_error=lambda answer: last_error_of(answer._wire.last_error) if answer._wire.HasField("last_error") else None,
    content_type=lambda answer: answer._wire.content_type or None,
    verified_within=_verified_within,
    is_near=_is_near,
)
lazy_fields(Found, answer=answer_in, replica=_replica, token=lambda found: Token.decode(found._reading[1]))
