"""Sends the same reads to several caches, each read when it is due, even if earlier ones have not completed."""

import asyncio
import heapq
import itertools
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from harness.process import Service
from harness.report import BenchmarkError, progress

from .caches import INSTANCES, THREE_NGINX, UNDER_TEST, Cache, restart_all
from .client import Client
from .writes import Write, WrittenKeys

WAITED_SECONDS = 0.15
LATE_SECONDS = 0.05


class Read(NamedTuple):
    # From the start of the phase.
    seconds: float
    key: int
    instance: int


@dataclass
class Counts:
    """What happened to one cache in one phase."""

    reads: int = 0
    waited: int = 0
    stale: int = 0
    failed: int = 0
    calls: int = 0
    # Of all instances, with what they use when idle.
    cpu_seconds: float = 0
    first_call_seconds: float | None = None
    written: WrittenKeys = field(default_factory=WrittenKeys)

    @property
    def stale_share(self) -> float:
        return self.stale / self.reads


@dataclass
class Phase:
    """A list of reads, and their results once it has run."""

    name: str
    reads: Sequence[Read]
    is_origin_up: bool = True
    ends_with_restart: bool = False
    writes: Sequence[Write] = ()
    # By the cache's name.
    counts: dict[str, Counts] = field(default_factory=dict)
    late_reads: int = 0

    def header(self) -> list[str]:
        ratio = ["Against three nginx"] if THREE_NGINX in self.counts else []
        return ["Cache", "Origin calls", *ratio, "Waited", "Stale", "Failed"]

    def rows(self) -> Iterator[list[str]]:
        for name, counts in self.counts.items():
            ratio = "".join(f"{calls:.3f}" for calls in self.against_nginx("calls", name))
            shares = (f"{count / counts.reads:.1%}" for count in (counts.waited, counts.stale, counts.failed))
            yield [name, f"{counts.calls:,}", *([ratio] if THREE_NGINX in self.counts else []), *shares]

    def column(self, name: str) -> dict[str, str]:
        """Returns one column of `rows`, by cache."""
        return {row[0]: row[self.header().index(name)] for row in self.rows()}

    def against_nginx(self, count: str, name: str = UNDER_TEST) -> list[float]:
        """Returns the ratio of a cache's count to that of three nginx, or nothing if there is no such ratio."""
        ours, theirs = (getattr(self.counts.get(cache), count, None) for cache in (name, THREE_NGINX))
        return [ours / theirs] if ours is not None and theirs else []

    def stale_percent(self) -> list[float]:
        """Returns the stale reads of the cache under test, if it ran."""
        return [100 * counts.stale_share for name, counts in self.counts.items() if name == UNDER_TEST]

    def check_served(self) -> None:
        for name, counts in self.counts.items():
            if counts.failed > counts.reads / 2:
                raise BenchmarkError(f"most reads of {name} failed while its origin was up ({self.name})")


class Zipf:
    """Evenly spaced reads with Zipf exponent 1, each for a random instance."""

    def __init__(self, keys: int, per_second: int) -> None:
        self._rng, self._per_second = random.Random(0), per_second
        self._weights = list(itertools.accumulate(1 / rank for rank in range(1, keys + 1)))

    def reads(self, seconds: int) -> list[Read]:
        reads = []
        for number in range(seconds * self._per_second):
            [key] = self._rng.choices(range(len(self._weights)), cum_weights=self._weights)
            reads.append(Read(number / self._per_second, key, self._rng.randrange(INSTANCES)))
        return reads


def drive(runs: Sequence[tuple[Sequence[Cache], Sequence[Phase]]], stack: ExitStack) -> None:
    """Runs each list of phases against its caches, all lists at the same time. `stack` owns restarted servers."""

    async def run_all() -> None:
        await asyncio.gather(*(_run(caches, phases, stack) for caches, phases in runs))

    asyncio.run(run_all())


def describe(phases: Sequence[Phase]) -> str:
    """Says how many reads were sent late. A large share means that the machine was overloaded."""
    late = sum(phase.late_reads for phase in phases) / sum(len(phase.reads) for phase in phases)
    return f"The generator sent {late:.1%} of the reads more than {LATE_SECONDS * 1000:.0f} ms late."


async def _run(caches: Sequence[Cache], phases: Sequence[Phase], stack: ExitStack) -> None:
    clients = [
        [
            Client(port, cache.ttl_seconds, cache.origin.delay_seconds + LATE_SECONDS, is_api=cache.is_api)
            for port in cache.ports
        ]
        for cache in caches
    ]

    def disconnect() -> None:
        for client in itertools.chain.from_iterable(clients):
            client.disconnect()

    with ExitStack() as sockets:
        sockets.callback(disconnect)
        for cache in caches:
            sockets.enter_context(closing(await cache.origin.start()))
        for phase in phases:
            progress(f"In front of an origin: {phase.name}")
            services = [Service(cache.name, cache.servers, 0) for cache in caches]
            cpu_before = [service.cpu_seconds() for service in services]
            started = time.monotonic()
            for cache in caches:
                cache.origin.is_up = phase.is_origin_up
                cache.origin.calls, cache.origin.first_call_at = 0, None
                phase.counts[cache.name] = Counts()
            await _send(caches, clients, phase, started)
            for service, before in zip(services, cpu_before, strict=True):
                phase.counts[service.name].cpu_seconds = service.cpu_seconds() - before
            if phase.ends_with_restart:
                # A graceful stop would wait for the connections.
                disconnect()
                await asyncio.to_thread(restart_all, caches, stack)
            for cache in caches:
                counts, first_call_at = phase.counts[cache.name], cache.origin.first_call_at
                counts.calls, counts.first_call_seconds = cache.origin.calls, first_call_at and first_call_at - started


async def _send(caches: Sequence[Cache], clients: Sequence[Sequence[Client]], phase: Phase, started: float) -> None:
    """Returns once all requests have completed."""
    written_keys = {write.key for write in phase.writes}
    requests: tuple[Sequence[Read | Write], ...] = (phase.reads, phase.writes)
    for request in heapq.merge(*requests, key=lambda request: request.seconds):
        if (early := started + request.seconds - time.monotonic()) > 0:
            await asyncio.sleep(early)
        phase.late_reads += isinstance(request, Read) and time.monotonic() - started - request.seconds > LATE_SECONDS
        for cache, instances in zip(caches, clients, strict=True):
            client, counts, key = instances[request.instance % len(instances)], phase.counts[cache.name], request.key
            if isinstance(request, Write):
                client.post(key, partial(counts.written.count_write, key))
            else:
                written_at = counts.written.written_at.get(key, 0) if key in written_keys else None
                client.get(key, partial(_count, counts, cache.ttl_seconds, time.monotonic(), written_at))
    # The client ends every request, at the latest with a timeout.
    while any(it.reads < len(phase.reads) or it.written.writes < len(phase.writes) for it in phase.counts.values()):
        await asyncio.sleep(0.01)


def _count(counts: Counts, ttl_seconds: float, started: float, written_at: float | None, created: float | None) -> None:
    """`written_at` is None unless the phase writes the key."""
    if written_at is not None:
        counts.written.count_read(started, written_at, created)
    age = 0 if created is None else started - created
    counts.reads += 1
    counts.failed += created is None
    counts.stale += age > ttl_seconds
    counts.waited += age < 0 or time.monotonic() - started > WAITED_SECONDS
