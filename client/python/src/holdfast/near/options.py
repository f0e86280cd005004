"""The settings of a near cache."""

from __future__ import annotations

from dataclasses import dataclass

from ..times import Seconds, seconds


@dataclass(frozen=True)
class NearCache:
    """Keeps results in the client's process. The cluster reports when they change."""

    #: The memory for keys, values and their bookkeeping. Entries that were not used recently are evicted.
    max_bytes: int = 64 << 20
    #: An entry is served only if it is proven to reflect every write acknowledged more than this long ago.
    max_staleness: Seconds = 2

    def __post_init__(self) -> None:
        if self.max_bytes <= 0:
            raise ValueError(f"max_bytes must be positive, but is {self.max_bytes}")
        if seconds(self.max_staleness) <= 0:
            raise ValueError(f"max_staleness must be positive, but is {self.max_staleness}")
