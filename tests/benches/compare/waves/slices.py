"""Measures server CPU in slices of milliseconds that alternate between sides, so that all meet the same noise."""

import math
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import stdev

from harness.process import Service, cpu_clock

from ..rounds import wait_until_quiet
from .driver import Driver

# These threads flush, compact and release memory, in bursts that outlast a slice.
BACKGROUND_THREADS = ("rocksdb", "state-write", "allocators", "jemalloc", "bio_")
# A server still has work after its last reply, and followers apply a write after it is acknowledged.
READ_TAIL_SECONDS = 0.001
WRITE_TAIL_SECONDS = 0.015
# etcd commits its database every 100 ms.
UNARY_WRITE_TAIL_SECONDS = 0.12
IDLE_SECONDS = 1
BLOCKS = 10


@dataclass(frozen=True)
class Slice:
    # Server CPU per operation.
    cpu_us: float
    # The duration of each wave or call.
    seconds: Sequence[float] = ()
    # For writes, the CPU of background threads and child processes since the previous slice, per operation.
    background_us: float = 0

    @property
    def total_us(self) -> float:
        return self.cpu_us + self.background_us


@dataclass(frozen=True)
class Ratio:
    value: float
    # Two standard errors.
    error: float

    def __str__(self) -> str:
        return f"{self.value:.3f} ± {self.error:.3f}"


class Meter:
    """Measures the slices of one service, and keeps its background work apart."""

    def __init__(self, service: Service, *, writes: bool) -> None:
        self._service, self._writes = service, writes
        # Varnish and Hitch work in child processes. Valkey's children do only background work.
        self._pids = service.pids if writes else list(service.family())
        # Keeps the threads that have ended, because the process's clock does too.
        self._background_ns: dict[Path, int] = {}
        self._background_seconds = 0.0
        self._idle_cores = 0.0

    def waves(self, driver: Driver) -> Slice:
        """Sends a slice of waves."""
        waves = driver.prepare()

        def send() -> list[float]:
            durations = []
            for wave in waves:
                started = time.perf_counter()
                driver.send([wave])
                durations.append(time.perf_counter() - started)
            return durations

        return self._measure(send, driver.workload.connections * driver.workload.depth, WRITE_TAIL_SECONDS)

    def calls(self, send: Callable[[], list[float]]) -> Slice:
        """Sends a slice of unary calls, whose durations `send` returns."""
        return self._measure(send, 1, UNARY_WRITE_TAIL_SECONDS)

    def exclude_idle(self) -> None:
        """Measures what the service uses without requests, which later slices leave out."""
        wait_until_quiet(self._service)
        before, started = self._foreground_seconds(), time.perf_counter()
        time.sleep(IDLE_SECONDS)
        self._idle_cores = (self._foreground_seconds() - before) / (time.perf_counter() - started)

    def _measure(self, send: Callable[[], list[float]], operations_each: int, write_tail_seconds: float) -> Slice:
        before, started = self._foreground_seconds(), time.perf_counter()
        durations = send()
        time.sleep(write_tail_seconds if self._writes else READ_TAIL_SECONDS)
        idle = self._idle_cores * (time.perf_counter() - started)
        after, background_before = self._foreground_seconds(), self._background_seconds
        if self._writes:
            self._background_seconds = self._service.cpu_seconds() - after
        scale = 1e6 / (len(durations) * operations_each)
        return Slice((after - before - idle) * scale, durations, (self._background_seconds - background_before) * scale)

    def _foreground_seconds(self) -> float:
        seconds = 0.0
        for pid in self._pids:
            background = []
            for thread in os.listdir(f"/proc/{pid}/task"):
                with suppress(OSError), open(f"/proc/{pid}/task/{thread}/comm") as name:
                    if name.read().startswith(BACKGROUND_THREADS):
                        background.append(Path(f"/proc/{pid}/task/{thread}/schedstat"))
            # These are read last, so that a background thread is unlikely to run before the process's clock is read.
            for path in background:
                with suppress(OSError):
                    self._background_ns[path] = int(path.read_bytes().split()[0])
            seconds += cpu_clock(pid)
        return seconds - sum(self._background_ns.values()) / 1e9


def alternate(
    sides: Mapping[str, Callable[[], Slice]], seconds: float, rounds_max: float = math.inf
) -> dict[str, list[Slice]]:
    """Runs rounds of one slice per side, in random order: one to warm up, and then at least two."""
    for run in sides.values():
        run()
    results: dict[str, list[Slice]] = {name: [] for name in sides}
    deadline, rounds = time.monotonic() + seconds, 0
    while rounds < 2 or (rounds < rounds_max and time.monotonic() < deadline):
        for name in random.sample(list(sides), len(sides)):
            results[name].append(sides[name]())
        rounds += 1
    return results


def ratio(ours: Sequence[Slice], theirs: Sequence[Slice]) -> Ratio:
    """Divides the total CPU. The error comes from blocks of rounds, because neighbouring rounds are correlated."""

    def between(start: int, end: int) -> float:
        return sum(one.total_us for one in ours[start:end]) / sum(one.total_us for one in theirs[start:end])

    rounds, count = len(ours), min(BLOCKS, len(ours))
    blocks = [between(block * rounds // count, (block + 1) * rounds // count) for block in range(count)]
    return Ratio(between(0, rounds), 2 * stdev(blocks) / math.sqrt(count))
