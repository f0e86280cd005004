"""Deletes and recreates a learner's replicas under load, and compares its memory and descriptors before and after."""

import argparse
import os
import statistics
import time
from collections.abc import Callable

from harness.holdfast import Build, Node
from harness.report import BenchmarkError, Report, Result, progress
from harness.resp import Connection

from .cluster import MOVES_SECONDS_MAX, fill, key, placed, value

KEYS = 500
WARM_UP_CYCLES = 10
# The cycles at each end whose medians are compared.
SAMPLED_CYCLES = 10
GROWTH_MAX = 0.1


def run(build: Build, options: argparse.Namespace, report: Report) -> None:
    with placed(build, options.directory, 3, shards=2) as cluster:
        fill(cluster.nodes[0], KEYS)
        (learner,) = cluster.start(1, region="far")
        state, samples, reads = learner.data_dir / "state" / "1", [], 0
        for cycle in range(WARM_UP_CYCLES + options.cycles):
            cluster.cli("placement", "set", "--region-copies", "0")
            reads += load_until(learner, lambda: not state.exists())
            cluster.cli("placement", "set", "--region-copies", "1")
            reads += load_until(learner, lambda: state.exists() and cluster.status()["placement"]["is_balanced"])
            samples.append((learner.memory_bytes("VmRSS") / 2**20, len(os.listdir(f"/proc/{learner.process.pid}/fd"))))
            if cycle % 20 == 0:
                progress(f"cycle {cycle}: {samples[-1][0]:.0f} MiB, {samples[-1][1]} descriptors, {reads:,} reads")
    for title, series in zip(("RSS in MiB", "Descriptors"), zip(*samples[WARM_UP_CYCLES:], strict=True), strict=True):
        first, last = statistics.median(series[:SAMPLED_CYCLES]), statistics.median(series[-SAMPLED_CYCLES:])
        is_met = last <= first * (1 + GROWTH_MAX)
        change = f"{first:.0f}, then {last:.0f}"
        report.results.append(Result(f"{title} over {options.cycles} cycles", change, f"+{GROWTH_MAX:.0%}", is_met))


def load_until(node: Node, is_done: Callable[[], bool]) -> int:
    """Overwrites and reads keys through the node, and returns the number of reads."""
    deadline, reads = time.monotonic() + MOVES_SECONDS_MAX, 0
    with Connection(node.resp_port) as connection:
        while not is_done():
            if time.monotonic() > deadline:
                raise BenchmarkError(f"the move had not ended after {MOVES_SECONDS_MAX} s")
            numbers = [(reads + offset) % KEYS for offset in range(20)]
            replies = connection.pipeline(
                [(b"SET", key(numbers[0]), value(numbers[0])), *((b"GET", key(number)) for number in numbers)]
            )
            if replies != [b"OK", *map(value, numbers)]:
                raise BenchmarkError(f"a request failed during a move: {replies!r:.300}")
            reads += len(numbers)
            time.sleep(0.1)
    return reads
