"""Measures how much of the machine's CPU time goes to anything but the benchmark."""

import os
import time
from dataclasses import dataclass
from pathlib import Path

from .report import BenchmarkError

SAMPLE_SECONDS = 3
BUSY_SHARE = 0.10


@dataclass(frozen=True)
class CpuTimes:
    """Clock ticks of the cores that the benchmark may use."""

    total: float
    user: float
    kernel: float
    # Taken by the host of a virtual machine.
    stolen: float
    # The user time of this process and of its descendants that have ended.
    own: float

    @staticmethod
    def now() -> "CpuTimes":
        cores = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        lines = [line.split() for line in Path("/proc/stat").read_text().splitlines()]
        # Some containers renumber their cores in this file, and its first line is then their total.
        rows = [map(int, words[1:9]) for words in [words for words in lines if words[0] in cores] or lines[:1]]
        user, nice, system, _idle, _iowait, irq, softirq, steal = ticks = list(map(sum, zip(*rows, strict=True)))
        times = os.times()
        own = (times.user + times.children_user) * os.sysconf("SC_CLK_TCK")
        return CpuTimes(sum(ticks), user + nice, system + irq + softirq, steal, own)


def check_idle() -> None:
    """Fails if the machine is busy now. The load average would still show the build that has just ended."""
    before = CpuTimes.now()
    time.sleep(SAMPLE_SECONDS)
    after = CpuTimes.now()
    _check(before, after, after.kernel - before.kernel)


def check_undisturbed(before: CpuTimes, after: CpuTimes) -> float:
    """Fails if other load ran beside a part whose processes have all ended. Returns that load's share of the CPU.

    Kernel time does not count, because kernel threads do some of the benchmark's own I/O.
    """
    return _check(before, after, 0)


def _check(before: CpuTimes, after: CpuTimes, kernel: float) -> float:
    total = max(1, after.total - before.total)
    others = max(0, after.user - before.user - (after.own - before.own) + kernel) / total
    stolen = (after.stolen - before.stolen) / total
    if others + stolen > BUSY_SHARE:
        raise BenchmarkError(
            f"the machine is busy: other processes used {others:.0%} of the CPU time and the host stole {stolen:.0%}, "
            f"but together they may take {BUSY_SHARE:.0%}"
        )
    return others + stolen
