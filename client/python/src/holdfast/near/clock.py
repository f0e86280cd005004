"""The near cache's clock, which counts a suspend where the system allows that."""

from __future__ import annotations

import functools
import time
from typing import Callable

now: Callable[[], float] = time.monotonic
if hasattr(time, "CLOCK_BOOTTIME"):
    now = functools.partial(time.clock_gettime, time.CLOCK_BOOTTIME)

#: A larger step of the wall clock may be a pause that `now` has missed, as when a virtual machine is resumed.
JUMP_SECONDS = 0.1


def wall_offset() -> tuple[float, float]:
    """Returns the wall clock's lead over `now`, and the most by which that is wrong if this thread was preempted."""
    before = now()
    wall = time.time()
    after = now()
    return wall - (before + after) / 2, (after - before) / 2
