"""The total CPU of a fixed number of overwrites, including the flushes and compactions that they cause."""

import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from harness import holdfast
from harness.holdfast import Holdfast, Node
from harness.units import mib

from ..comparison import Comparison
from ..settings import MEMORY_BYTES, Settings
from ..waves import driver
from ..waves.workloads import Keys, Sets

SETS_PER_KEY = 5


def run(settings: Settings, report: Comparison) -> None:
    workload = Sets(Keys("key:", settings.keys), depth=16, waves_per_slice=10)
    slices = math.ceil(SETS_PER_KEY * settings.keys / workload.operations_per_slice)
    sets = slices * workload.operations_per_slice
    config = {"memory": {"max_bytes": f"{MEMORY_BYTES}B"}}
    with ExitStack() as stack:
        clusters, drivers = [], []
        for build in settings.builds:
            clusters.append(cluster := stack.enter_context(holdfast.running(settings.directory, build, config)))
            driver.fill(cluster, cluster.port, workload)
        before = _settled_usage(clusters)
        for cluster in clusters:
            drivers.append(stack.enter_context(driver.connect(cluster, cluster.port, workload)))
        for _ in range(slices):
            for load in drivers:
                load.send(load.prepare())
        after = _settled_usage(clusters)

    table, totals = [], []
    for cluster, (cpu_before, bytes_before), (cpu_after, bytes_after) in zip(clusters, before, after, strict=True):
        totals.append(cpu := cpu_after - cpu_before)
        table.append([cluster.name, f"{cpu:.1f}", f"{cpu * 1e6 / sets:.2f}", mib(bytes_after - bytes_before)])
    report.change("Sets, compaction included", totals[:1], totals[1:])
    report.section(
        "Sets, compaction included",
        f"{sets:,} Sets with a TTL overwrite {settings.keys:,} keys, once. The figures cover all three nodes until\n"
        "they stop writing.",
        ["Server", "CPU (s)", "CPU per Set (µs)", "Written to disk"],
        table,
    )


def _settled_usage(clusters: Sequence[Holdfast]) -> list[tuple[float, int]]:
    """Waits for compactions to end, and returns each cluster's CPU seconds and bytes written."""
    nodes = [node for cluster in clusters for node in cluster.servers]
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(Node.settle, nodes))
    return [(one.cpu_seconds(), sum(node.io_bytes("write_bytes") for node in one.servers)) for one in clusters]
