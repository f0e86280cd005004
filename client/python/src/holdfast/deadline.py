"""One call's total time: every try gets what is left of it."""

from __future__ import annotations

import time


class Timer:
    def __init__(self, total: float) -> None:
        self.total = total
        self.began_at = time.monotonic()
        self._at = self.began_at + total

    def left(self) -> float:
        """In seconds, never below 0."""
        left = self._at - time.monotonic()
        return left if left > 0 else 0.0

    def expire(self) -> None:
        self._at = time.monotonic()
