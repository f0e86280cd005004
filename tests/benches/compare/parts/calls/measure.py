"""Runs the rows of the `calls` and `latency` parts."""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from statistics import mean, quantiles

from harness.process import Service, cpu_clock
from harness.report import BenchmarkError, progress
from harness.units import decimal

from ...comparison import Comparison, Target
from ...rounds import wait_until_quiet
from ...settings import HOLDFAST, Settings
from ...waves.slices import IDLE_SECONDS, WRITE_TAIL_SECONDS, Slice, alternate, ratio
from ...waves.testbed import batch_scheduling, one_core
from .rows import CALLERS, CALLS, HIT_CALLERS, REFRESHES, ROWS, CallRow
from .sides import Side, fill, start_builds, start_origin, start_peers

# A refresh row stores each URL beforehand, so it has this many rounds for each of `--rounds` x `--seconds`.
REFRESH_ROUNDS = 5
ROUND_TRIP_SECONDS = 0.04
LATENCY_SLICE_REQUESTS = 10
LATENCY_ROUNDS = 20


def costs(settings: Settings, report: Comparison) -> None:
    introduction = (
        f"A follower of three nodes takes the requests of {CALLERS} callers, or of {HIT_CALLERS} for a hit. The CPU of "
        "all nodes counts.\nnginx and Varnish are single instances, and sync nothing."
    )
    header = ["Load", "Server", "CPU (µs)", "Ratio", "Written to disk"]
    lines = _lines(settings, partial(_costs, settings, report))
    _section(report, "Calls to the origin", introduction, header, lines)


def latency(settings: Settings, report: Comparison) -> None:
    introduction = (
        "The milliseconds that a cache adds to one caller's p50 and p99. *Distant* nodes have a round trip of "
        f"{ROUND_TRIP_SECONDS * 1000:.0f} ms\nbetween any two."
    )
    header = ["Load", "Server", "Added at p50 (ms)", "Added at p99 (ms)", "Requests"]
    _section(report, "Added latency", introduction, header, _lines(settings, partial(_latency, settings, report)))


class TotalMeter:
    """Gives a slice all the CPU that its service used since the previous one, less what it uses when idle.

    That includes the replication, flushes and reports of reads that follow a response.
    """

    def __init__(self, service: Service) -> None:
        self._pids, self._idle_cores = list(service.family()), 0.0
        self._used, self._at = 0.0, time.perf_counter()
        self._take()

    def exclude_idle(self) -> None:
        """Takes the time since the meter's creation as idle."""
        since = self._at
        self._idle_cores = self._take() / (self._at - since)

    def measure(self, send: Callable[[], list[float]], callers: int) -> Slice:
        durations = send()
        # Otherwise the nodes would finish their work during another side's slice.
        time.sleep(WRITE_TAIL_SECONDS)
        return Slice(self._take() * 1e6 / (len(durations) * callers))

    def _take(self) -> float:
        before, since = self._used, self._at
        self._used, self._at = sum(map(cpu_clock, self._pids)), time.perf_counter()
        return self._used - before - self._idle_cores * (self._at - since)


def _lines(settings: Settings, measure: Callable[[CallRow], list[list[str]]]) -> Iterator[list[str]]:
    for name, row in ROWS.items():
        if not settings.loads or name in settings.loads:
            try:
                lines = measure(row)
            except (BenchmarkError, OSError) as error:
                raise BenchmarkError(f"{row.title}: {error}") from error
            progress(f"{row.title}: {'; '.join(f'{server} {first}' for server, first, *_ in lines)}")
            yield from ([row.title, *line] for line in lines)


def _section(report: Comparison, title: str, introduction: str, header: list[str], lines: Iterator[list[str]]) -> None:
    """Keeps the lines that precede an error."""
    table = []
    try:
        for line in lines:
            table.append(line)
    finally:
        report.section(title, introduction, header, table)


def _costs(settings: Settings, report: Comparison, row: CallRow) -> list[list[str]]:
    seconds = settings.rounds * settings.seconds
    with one_core(), ExitStack() as stack:
        with batch_scheduling():
            sides = start_builds(settings, row, stack)
            builds = list(sides)
            if row.control:
                sides |= {f"{name}, {row.control.title}": replace(sides[name], row=row.control) for name in builds}
            sides |= start_peers(settings, row, stack)
        rounds = REFRESH_ROUNDS * seconds
        fill(list(sides.values()), (rounds + 1) * row.waves_per_slice * row.callers)

        # A control shares its cluster's meter.
        services = {side.service.name: side.service for side in sides.values()}
        for service in services.values():
            wait_until_quiet(service)
        # Followers report the reads of the fill within a second, which must not count as idle.
        time.sleep(2 * IDLE_SECONDS)
        meters = {name: TotalMeter(service) for name, service in services.items()}
        time.sleep(IDLE_SECONDS)
        for meter in meters.values():
            meter.exclude_idle()

        runners = {
            name: partial(
                meters[side.service.name].measure, side.connect(stack, row.callers, row.waves_per_slice), row.callers
            )
            for name, side in sides.items()
        }
        before = {name: service.written_bytes() for name, service in services.items()}
        results = alternate(runners, seconds * len(sides), rounds if row.kind in REFRESHES else math.inf)
        written = {}
        for name, service in services.items():
            requests = sum(side.sent for side in sides.values() if side.service is service)
            written[name] = decimal(round((service.written_bytes() - before[name]) / requests))
        for side in sides.values():
            side.check_end()

    references = {row.control.title: [f"{name}, {row.control.title}" for name in builds]} if row.control else {}
    references |= {name: [name] * len(builds) for name in services if name not in builds}
    found = {
        reference: [ratio(results[build], results[name]) for build, name in zip(builds, names, strict=True)]
        for reference, names in references.items()
    }
    report.cpu_ratios(row.title, found, Target(row.target, is_upper=True) if row.target else None)
    return [
        [
            name,
            f"{mean(one.cpu_us for one in slices):.1f}",
            "" if name == HOLDFAST else str(ratio(results[HOLDFAST], slices)),
            written.get(name, ""),
        ]
        for name, slices in results.items()
    ]


def _latency(settings: Settings, report: Comparison, row: CallRow) -> list[list[str]]:
    # With one caller, this row is `miss-1k`.
    if row.callers == 1 and not settings.loads:
        return []
    with ExitStack() as stack:
        lines = _added(settings, start_builds(settings, row, stack) | start_peers(settings, row, stack), stack)
    if row.nodes > 1:
        # These run apart, because their relays compete with the caller for Python's lock.
        with ExitStack() as stack:
            sides = start_builds(settings, row, stack, ROUND_TRIP_SECONDS)
            lines += _added(settings, {f"{name}, distant": side for name, side in sides.items()}, stack)
    if row.kind in CALLS:
        report.publish(row.title, {name: f"{p50}, {p99}" for name, p50, p99, _ in lines})
    return lines


def _added(settings: Settings, caches: dict[str, Side], stack: ExitStack) -> list[list[str]]:
    seconds = settings.rounds * settings.seconds
    rounds = LATENCY_ROUNDS * seconds
    fill(list(caches.values()), (rounds + 1) * LATENCY_SLICE_REQUESTS)
    return added_latency(caches, seconds, rounds, stack)


def added_latency(caches: dict[str, Side], seconds: int, rounds: int, stack: ExitStack) -> list[list[str]]:
    """Returns each cache's name, the milliseconds that it adds at p50 and p99, and its number of requests."""
    first = next(iter(caches.values()))
    direct = start_origin(first.row, stack)
    direct.origin.delay_seconds = first.origin.delay_seconds

    def runner(side: Side) -> Callable[[], Slice]:
        send = side.connect(stack, 1, LATENCY_SLICE_REQUESTS)
        return lambda: Slice(0, send())

    sides = {direct.service.name: direct, **caches}
    results = alternate({name: runner(side) for name, side in sides.items()}, seconds * len(sides), rounds)
    for side in caches.values():
        side.check_end()
    times = {name: [1000 * took for one in slices for took in one.seconds] for name, slices in results.items()}
    cuts = {name: quantiles(milliseconds, n=100, method="inclusive") for name, milliseconds in times.items()}
    own = cuts.pop(direct.service.name)
    return [
        [name, *(f"{cut[rank - 1] - own[rank - 1]:.2f}" for rank in (50, 99)), f"{len(times[name]):,}"]
        for name, cut in cuts.items()
    ]
