"""Times as callers say them, and as the contract does."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from typing import Union

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

#: A length of time, in seconds if it is a number.
Seconds = Union[int, float, timedelta]

#: As a lifetime or a stale window: for ever. 10,000 years, the longest duration of the contract.
FOREVER = timedelta(seconds=315_576_000_000)

_FOREVER_SECONDS = FOREVER.total_seconds()
_FOREVER_MS = 315_576_000_000_000
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def span(time: Seconds) -> timedelta:
    """Longer than for ever is for ever."""
    if isinstance(time, timedelta):
        return min(time, FOREVER)
    return timedelta(seconds=min(time, _FOREVER_SECONDS))


def seconds(time: Seconds) -> float:
    if isinstance(time, float) and 0 <= time <= _FOREVER_SECONDS:
        return time
    return span(time).total_seconds()


def duration(time: Seconds | None) -> Duration | None:
    if time is None:
        return None
    wire = Duration()
    wire.FromTimedelta(span(time))
    return wire


def timestamp(at: datetime | None) -> Timestamp | None:
    """Without a time zone it is local time, as Python has it."""
    if at is None:
        return None
    wire = Timestamp()
    wire.FromDatetime(at.astimezone(timezone.utc))
    return wire


def milliseconds(count: int) -> timedelta:
    return timedelta(milliseconds=max(-_FOREVER_MS, min(count, _FOREVER_MS)))


def instant(at: Timestamp) -> datetime | None:
    """One that no datetime has is taken as never."""
    try:
        return _EPOCH + timedelta(seconds=at.seconds, microseconds=at.nanos // 1000)
    except OverflowError:
        return None
