"""Decides when a flight starts another load. A loader may hang or end with its caller, while others still wait."""

from __future__ import annotations

import math

#: A wait or a load that is cut short sooner says nothing about the loader.
SLOW_SECONDS = 1.0


class Turns:
    """The loads of one flight. The times are monotonic."""

    def __init__(self) -> None:
        self.running = 0
        #: When the first load started.
        self.began_at = math.inf
        #: Set once the flight has chosen how it ends.
        self.is_settled = False
        self._latest_at = math.inf
        self._not_before = -math.inf
        self._is_wanted = False

    @property
    def is_vacant(self) -> bool:
        """Whether every load has ended without an outcome."""
        return self.began_at < math.inf and not (self.running or self.is_settled)

    def begin(self, now: float) -> None:
        self.began_at = min(self.began_at, now)
        self._not_before = now + 2 * (now - self._latest_at)
        self._latest_at = now
        self._is_wanted = False
        self.running += 1

    def request(self) -> None:
        """Records that a caller has given up on the running loads."""
        self._is_wanted = self.running > 0

    def is_due(self, now: float) -> bool:
        return self.is_vacant or (self._is_wanted and not self.is_settled and now >= self._not_before)

    def settle(self) -> bool:
        """Returns True only for the first call, whose caller must end the lease and the flight."""
        is_first = not self.is_settled
        self.is_settled = True
        return is_first
