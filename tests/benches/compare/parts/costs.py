"""Server CPU per operation, in finely alternating slices."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import mean, median, quantiles

from harness.holdfast import Holdfast, Node
from harness.report import BenchmarkError, progress
from harness.valkey import has_valkey

from .. import loads
from ..comparison import Comparison, Target
from ..settings import BASELINE, HOLDFAST, Settings
from ..waves import driver
from ..waves.rows import Layout, Row, rows
from ..waves.slices import Meter, Slice, alternate, ratio
from ..waves.testbed import Side, Testbed, testbeds
from ..waves.workloads import Keys, LibraryGets, Sets

# `holdfast bench` reads CPU time in ticks of 10 ms.
LIBRARY_SLICE_SECONDS = 1
COLD_SHARE_MIN = 0.5


def run(settings: Settings, report: Comparison) -> None:
    selected = [row for name, row in rows(settings.keys).items() if not settings.loads or name in settings.loads]
    table: list[list[str]] = []
    try:
        with ExitStack() as stack:
            for row, testbed in testbeds(settings, selected, stack, nodes_max=3):
                try:
                    table += _record(row, _measure(row, testbed), report)
                except (BenchmarkError, OSError) as error:
                    raise BenchmarkError(f"{row.title}: {error}") from error
    finally:
        report.section(
            "CPU per operation",
            "Means of alternating slices on one core. A ratio is Holdfast's CPU divided by that line's, with two\n"
            "standard errors. It leaves out the background work of writes, which the summary includes. Latency is\n"
            "that of a single caller's whole pipeline.",
            ["Load", "Server", "CPU (µs)", "Ratio", "Background (µs)", "p50 (ms)", "p99 (ms)"],
            table,
        )


def _measure(row: Row, testbed: Testbed) -> dict[str, list[Slice]]:
    settings, clusters = testbed.settings, testbed.clusters
    sides = {cluster.name: testbed.ours(cluster, row.workload) for cluster in clusters}
    if row.control:
        for cluster in clusters:
            sides[f"{cluster.name}, {row.control.title}"] = testbed.ours(cluster, row.control.workload)
    elif settings.has_peers:
        peer = testbed.peer(row.workload)
        sides[peer.service.name] = peer

    with testbed.checked(), ExitStack() as stack:
        runners = {name: _runner(row, side, testbed, stack) for name, side in sides.items()}
        results = alternate(runners, settings.rounds * settings.seconds * len(sides))
    if row.layout is Layout.COLD:
        reads = 2 * len(results[HOLDFAST]) * row.workload.operations_per_slice
        for cluster in clusters:
            if (misses := cluster.leader.metric("memory_misses_total")) < COLD_SHARE_MIN * reads:
                raise BenchmarkError(f"only {misses:,.0f} of {reads:,} reads of {cluster.name} went to disk")
    return results


def _runner(row: Row, side: Side, testbed: Testbed, stack: ExitStack) -> Callable[[], Slice]:
    if isinstance(side.workload, LibraryGets) and isinstance(side.service, Holdfast):
        return partial(_library_slice, side.service, testbed.node(side.service), side.workload.keys)
    # With the same seed, a control would read the keys that the other side has just brought into memory.
    seed = 1 if row.control and side.workload is row.control.workload else 0
    return Meter(stack.enter_context(driver.connect(side.service, side.port, side.workload, seed))).run_slice


def _library_slice(cluster: Holdfast, node: Node, keys: Keys) -> Slice:
    before = node.metric("memory_hits_total")
    sample = loads.library(
        cluster, "get", prefix=keys.prefix, keys=keys.count, seconds=LIBRARY_SLICE_SECONDS, region=node.name
    )
    if node.metric("memory_hits_total") - before < 0.9 * sample.rate * sample.seconds:
        raise BenchmarkError(f"the follower of {cluster.name} did not serve the Gets from memory")
    if not sample.cpu_us:
        raise BenchmarkError("`holdfast bench` measured no CPU time")
    return Slice(sample.cpu_us)


def _record(row: Row, results: Mapping[str, Sequence[Slice]], report: Comparison) -> list[list[str]]:
    """Adds the row to the summary, and returns its lines of the table."""
    builds = [name for name in (HOLDFAST, BASELINE) if name in results]
    reference = row.control.title if row.control else next((name for name in results if name not in builds), None)
    if reference:
        totals = {name: sum(one.cpu_us + one.background_us for one in slices) for name, slices in results.items()}
        found = {name: [totals[name] / totals[f"{name}, {reference}" if row.control else reference]] for name in builds}
        is_comparable = has_valkey() or not isinstance(row.workload, Sets)
        target = Target(row.target, is_upper=True) if row.target and is_comparable else None
        report.target(f"CPU: {row.title}, against {reference}", found[HOLDFAST], target, found.get(BASELINE, []))

    lines = []
    for name, slices in results.items():
        latencies = ["", ""]
        if row.workload.connections == 1:
            times = [seconds * 1000 for one in slices for seconds in one.wave_seconds]
            latencies = [f"{median(times):.2f}", f"{quantiles(times, n=100, method='inclusive')[-1]:.2f}"]
        against = "" if name == HOLDFAST else str(ratio(results[HOLDFAST], slices))
        extra = f"{max(0, mean(one.background_us for one in slices)):.2f}" if isinstance(row.workload, Sets) else ""
        lines.append([row.title, name, f"{mean(one.cpu_us for one in slices):.2f}", against, extra, *latencies])
    progress(f"{row.title}: {'; '.join(f'{name} {cpu} µs' for _, name, cpu, *_ in lines)}")
    return lines
