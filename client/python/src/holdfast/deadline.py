"""One call's total time: every try gets what is left of it."""

from __future__ import annotations

import time


class Timer:
    def __init__(self, total: float) -> None:
        self.total = total
        self._at = time.monotonic() + total

    def left(self) -> float:
        """In seconds, never below 0."""
        return max(0.0, self._at - time.monotonic())

    def expire(self) -> None:
        self._at = time.monotonic()
