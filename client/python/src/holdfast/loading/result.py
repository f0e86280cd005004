"""The results that a loader returns, and the entry that its callers get."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Generic, TypeVar

from ..answer import Answer, State
from ..times import Seconds

T = TypeVar("T", covariant=True)

_SERVED = (State.FRESH, State.STALE, State.STALE_ON_ERROR, State.NEGATIVE)


@dataclass(frozen=True)
class Loaded(Generic[T]):
    """A loader's value, with its own TTL or tags. Callers get only the value."""

    value: T
    #: Replaces the call's `ttl`. If it is zero or less, the callers get the value and the cache keeps none.
    ttl: Seconds | None = None
    #: Added to the call's `tags`.
    tags: Iterable[str] = ()


@dataclass(frozen=True)
class NotFound:
    """A loader's result for a key that has no value. It is cached, and callers get None."""

    #: Defaults to the policy's `negative_ttl`, not to the call's `ttl`.
    ttl: Seconds | None = None
    #: Added to the call's `tags`.
    tags: Iterable[str] = ()


@dataclass(frozen=True)
class Entry(Generic[T]):
    """The result of `load`: a value and its freshness."""

    value: T
    #: `FRESH`, `STALE`, `STALE_ON_ERROR`, `NEGATIVE` for "not found", or `PLACEHOLDER` with `fetch_on_miss=False`.
    state: State
    #: Zero for a value that this call loaded or waited for in its own client.
    age: timedelta = timedelta(0)
    #: As in `Answer`. None for a value that this call loaded or waited for in its own client.
    verified_within: timedelta | None = field(default=None, compare=False)
    #: Whether the near cache served it.
    is_near: bool = field(default=False, compare=False)


#: The entry of a caller that has no value and does not wait for one.
PENDING: Entry[bytes | None] = Entry(None, State.PLACEHOLDER)


def entry_of(answer: Answer[bytes]) -> Entry[bytes | None] | None:
    """Returns the stored result, or None for a miss or the policy's placeholder."""
    return as_entry(answer) if answer.state in _SERVED else None


def as_entry(answer: Answer[bytes]) -> Entry[bytes | None]:
    return Entry(answer.value, answer.state, answer.age, answer.verified_within, answer.is_near)
