"""Steady writes to the most read keys, and what the readers of those keys get."""

import random
from dataclasses import dataclass, field

from .caches import INSTANCES


@dataclass(frozen=True)
class Write:
    # From the start of the phase.
    seconds: float
    key: int
    instance: int


@dataclass
class WrittenKeys:
    """The writes through one cache, and the reads of their keys. A value is None if its request failed."""

    writes: int = 0
    failed_writes: int = 0
    reads: int = 0
    # The reads whose value precedes a write that had completed when they began.
    outdated: int = 0
    # The age of each successful read's value at the start of the read.
    ages: list[float] = field(default_factory=list)
    # By key, the origin's time of the latest completed write.
    written_at: dict[int, float] = field(default_factory=dict)

    HEADER = ("Failed writes", "Failed reads", "Missed a write", "Median age", "p99 age", "Greatest age")

    def count_write(self, key: int, applied: float | None) -> None:
        self.writes += 1
        if applied is None:
            self.failed_writes += 1
        else:
            self.written_at[key] = max(applied, self.written_at.get(key, 0))

    def count_read(self, started: float, written_at: float, created: float | None) -> None:
        self.reads += 1
        if created is not None:
            self.outdated += created < written_at
            self.ages.append(max(0, started - created))

    @property
    def failed_share(self) -> float:
        return 1 - len(self.ages) / self.reads

    @property
    def outdated_share(self) -> float:
        return self.outdated / self.reads

    def cells(self) -> list[str]:
        shares = (self.failed_writes / self.writes, self.failed_share, self.outdated_share)
        ages = sorted(self.ages)
        percentiles = (f"{ages[(len(ages) - 1) * rank // 100]:.2f} s" if ages else "" for rank in (50, 99, 100))
        return [*(f"{share:.1%}" for share in shares), *percentiles]


def steady(keys: int, per_second: int, seconds: int) -> list[Write]:
    """Returns evenly spaced writes, `per_second` for each of the first `keys`, each for a random instance."""
    rng, total = random.Random(0), keys * per_second
    return [Write(number / total, number % keys, rng.randrange(INSTANCES)) for number in range(seconds * total)]
