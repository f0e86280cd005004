"""Paces a caller that waits for another caller's value, and notices when the lease changes hands without one.

The caller polls, because a node that waits on its behalf does not report a change of holder.
"""

from __future__ import annotations

import random
import time
from datetime import timedelta

from ..deadline import Timer
from ..waiting import Waiting

#: One holder may crash or be invalidated. When a second one stores nothing either, the next is unlikely to.
_HANDOVERS_MAX = 2
#: The tolerance for differences between the nodes' estimates of the cluster's time.
_SKEW_SECONDS = 0.1
_PAUSE_SECONDS_MIN = 0.01
_PAUSE_SECONDS_MAX = 0.5


class LeaseWait:
    def __init__(self, patience: float) -> None:
        """`patience` is the seconds to wait for one holder, whose lease may be longer than the caller expects."""
        self._handovers = 0
        self._patience = Timer(patience)
        self._began_at = self._polled_at = time.monotonic()
        #: The latest time at which the current holder's lease can expire.
        self._expires_by: float | None = None

    def observe(self, expires_in: timedelta | None) -> None:
        """Records the response to a poll. Renewals do not move the expiry, so a later expiry means a new holder."""
        if expires_in is None:
            return
        left = expires_in.total_seconds()
        is_new = self._expires_by is not None and self._polled_at + left > self._expires_by
        if is_new:
            self._handovers += 1
            self._patience = Timer(self._patience.total)
        if is_new or self._expires_by is None:
            self._expires_by = time.monotonic() + left + _SKEW_SECONDS

    def is_futile(self) -> bool:
        return self._handovers >= _HANDOVERS_MAX or not self._patience.left()

    async def pause(self, waiting: Waiting, timer: Timer) -> None:
        """Sleeps for a fraction of the time waited so far, which keeps the added latency proportional."""
        share = (time.monotonic() - self._began_at) * random.uniform(0.1, 0.25)
        await waiting.sleep(min(max(share, _PAUSE_SECONDS_MIN), _PAUSE_SECONDS_MAX, timer.left()))
        self._polled_at = time.monotonic()
