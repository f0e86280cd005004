"""Keeps each loader's error until its backoff ends.

An error holds its frames' variables, such as a connection. Those frames also refer to the flight, so the library refers
to an error only through a `Failure`. Emptying that frees the error without the garbage collector.
"""

from __future__ import annotations

import math

from ..alarms import Alarms
from ..deadline import Timer
from ..native_thread import start_native_thread

_FAILURES_MAX = 1024
#: Covers the time that callers take to collect an error.
_SLACK_SECONDS = 1.0
_SWEEP_SECONDS = 0.5


class Failure:
    def __init__(self, key: bytes, error: Exception, is_not_found: bool = False) -> None:
        self.key = key
        #: None once it has expired.
        self.error: Exception | None = error
        #: The error says that the key has no value, so an older value must not replace it.
        self.is_not_found = is_not_found
        self.lifetime = Timer(math.inf)


class Failures:
    """Takes no lock, because freeing an error can run the application's finalizers."""

    def __init__(self) -> None:
        self._kept: dict[Failure, None] = {}
        self._alarms = Alarms(start_native_thread)
        self._is_sweep_due = False

    def keep(self, failure: Failure, backoff: float) -> None:
        """Sets for how many seconds the error is kept. Evicts the oldest one when full."""
        failure.lifetime = Timer(backoff + _SLACK_SECONDS)
        self._kept[failure] = None
        if len(self._kept) > _FAILURES_MAX:
            self._kept.pop(next(iter(self._kept.copy())), None)
        self._schedule()

    def cause_of(self, key: bytes) -> Exception | None:
        """Returns the error of this client's loader, if its backoff may still be running."""
        latest = next((failure for failure in reversed(self._kept.copy()) if failure.key == key), None)
        return latest.error if latest and latest.lifetime.left() else None

    def _schedule(self) -> None:
        if self._kept and not self._is_sweep_due:
            self._is_sweep_due = True
            self._alarms.set(_SWEEP_SECONDS, self._sweep)

    async def _sweep(self) -> None:
        self._is_sweep_due = False
        for failure in self._kept.copy():
            if not failure.lifetime.left():
                self._kept.pop(failure, None)
                failure.error = None
        self._schedule()
