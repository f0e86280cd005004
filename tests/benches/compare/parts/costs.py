"""Server CPU per operation, in finely alternating slices."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import mean, median, quantiles

from harness.holdfast import Holdfast, Node
from harness.report import BenchmarkError, progress, without_empty_columns
from harness.valkey import has_valkey

from .. import loads
from ..comparison import Comparison, Target
from ..rounds import wait_until_quiet
from ..settings import HOLDFAST, Settings
from ..waves import driver
from ..waves.rows import API_KEYS_MAX, Layout, Row, rows
from ..waves.slices import Meter, Slice, alternate, ratio
from ..waves.testbed import Side, Testbed, testbeds
from ..waves.unary import UnaryCalls
from ..waves.workloads import Keys, LibraryGets, Sets

# `holdfast bench` reads CPU time in ticks of 10 ms.
LIBRARY_SLICE_SECONDS = 1
COLD_SHARE_MIN = 0.5
COMPACTION_SECONDS_MAX = 60
HEADER = ["Load", "Server", "CPU (µs)", "Background (µs)", "Ratio", "p50 (ms)", "p99 (ms)"]


def proxy(settings: Settings, report: Comparison) -> None:
    urls = min(settings.keys, API_KEYS_MAX)
    introduction = f"50 connections read {urls:,} URLs from one node. Only Holdfast checks the token."
    _run("proxy", "Proxy hits", introduction, settings, report)


def grpc(settings: Settings, report: Comparison) -> None:
    introduction = (
        "Stock grpc-go reads from a follower and writes to the leader of three nodes. A Get is compared with etcd's\n"
        "serializable Range, and counts only that follower."
    )
    _run("grpc", "Unary gRPC", introduction, settings, report)


def others(settings: Settings, report: Comparison) -> None:
    introduction = "Plain reads use one node. Writes use three, and include their background work."
    _run("costs", "Redis, REST and upstream-backed keys", introduction, settings, report)


def _run(part: str, title: str, introduction: str, settings: Settings, report: Comparison) -> None:
    named = rows(settings.keys).items()
    selected = [row for name, row in named if row.part == part and (not settings.loads or name in settings.loads)]
    table: list[list[str]] = []
    try:
        with ExitStack() as stack:
            for row, testbed in testbeds(settings, selected, stack, nodes_max=3):
                try:
                    table += _record(row, _measure(row, testbed), report)
                except (BenchmarkError, OSError) as error:
                    raise BenchmarkError(f"{row.title}: {error}") from error
    finally:
        report.section(title, introduction, *without_empty_columns(HEADER, table))


def _measure(row: Row, testbed: Testbed) -> dict[str, list[Slice]]:
    settings, clusters = testbed.settings, testbed.clusters
    sides = {cluster.name: testbed.ours(cluster, row.workload) for cluster in clusters}
    if row.control:
        for cluster in clusters:
            sides[f"{cluster.name}, {row.control.title}"] = testbed.ours(cluster, row.control.workload)
    elif settings.has_peers:
        sides |= {peer.service.name: peer for peer in testbed.peers(row.workload)}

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
    meter = Meter(side.service, writes=side.workload.writes)
    if isinstance(side.workload, UnaryCalls):
        # Heartbeats would be a noticeable share of these slices, in which the nodes often wait.
        meter.exclude_idle()
        return partial(meter.calls, stack.enter_context(testbed.unary_client(side).connect(side.workload)))
    if side.workload.writes:
        # A compaction that the previous row began would count for this one.
        wait_until_quiet(side.service, COMPACTION_SECONDS_MAX)
    # With the same seed, a control would read the keys that the other side has just brought into memory.
    seed = 1 if row.control and side.workload is row.control.workload else 0
    load = driver.connect(side.service, side.port, side.workload, seed, side.credentials)
    return partial(meter.waves, stack.enter_context(load))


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
    builds = [name for name in (HOLDFAST, report.baseline) if name in results]
    is_comparable = has_valkey() or not isinstance(row.workload, Sets)
    target = Target(row.target, is_upper=True) if row.target and is_comparable else None
    references = [row.control.title] if row.control else [name for name in results if name not in builds]
    found = {
        name: [ratio(results[build], results[f"{build}, {name}" if row.control else name]) for build in builds]
        for name in references
    }
    # The page repeats a load with TLS only where that has a target of its own.
    report.cpu_ratios(row.title, found, target, publishes=not row.is_secure or bool(row.target))

    lines = []
    for name, slices in results.items():
        latencies = ["", ""]
        if row.workload.connections == 1:
            times = [seconds * 1000 for one in slices for seconds in one.seconds]
            latencies = [f"{median(times):.2f}", f"{quantiles(times, n=100, method='inclusive')[-1]:.2f}"]
        against = "" if name == HOLDFAST else str(ratio(results[HOLDFAST], slices))
        extra = f"{max(0, mean(one.background_us for one in slices)):.2f}" if row.workload.writes else ""
        lines.append([row.title, name, f"{mean(one.cpu_us for one in slices):.2f}", extra, against, *latencies])
    progress(f"{row.title}: {'; '.join(f'{name} {cpu} µs' for _, name, cpu, *_ in lines)}")
    return lines
