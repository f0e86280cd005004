"""The median latency of a small Set, alone and beside many writers of large values."""

import argparse
import threading
import time
from collections.abc import Iterator
from statistics import median

from harness.holdfast import Node, cluster
from harness.report import BenchmarkError, Result, describe_errors
from harness.resp import Connection, Failure
from harness.units import AddOption, count, decimal, positive, size, value_size

from ..load import BACKOFF_SECONDS, Tally, key, value, workers

SMALL_BYTES = 100
PAUSE_SECONDS = 0.01
RETRY_SECONDS = 60
RATIO_MAX = 30


def add_options(add: AddOption) -> None:
    add("--fairness-writers", type=count, default=100, metavar="N", help="concurrent writers of large values")
    add("--fairness-value", type=value_size, default="1MB", metavar="SIZE", help="size of the large values")
    add("--fairness-memory", type=size, default="2GiB", metavar="SIZE", help="memory.limit")
    add("--fairness-seconds", type=positive, default=30, metavar="S", help="duration of the measurement under load")


def run(options: argparse.Namespace) -> Iterator[Result]:
    seconds = options.fairness_seconds
    small, large = Tally(), Tally()
    config = {"memory": {"limit": f"{options.fairness_memory}B"}}
    with cluster(options.holdfastd, options.directory, config) as [node]:

        def write(index: int, stop: threading.Event) -> None:
            with Connection(node.resp_port) as connection:
                while not stop.is_set():
                    if not set_value(connection, key(index), options.fairness_value, large):
                        stop.wait(BACKOFF_SECONDS)

        alone = time_small_sets(node, seconds / 3, small)
        with workers(options.fairness_writers, write) as stop:
            # Lets the queues fill.
            stop.wait(seconds / 10)
            started, written = time.monotonic(), large.successes
            beside = time_small_sets(node, seconds, small)
            rate = (large.successes - written) * options.fairness_value / (time.monotonic() - started)

        ratio = median(beside) / median(alone)
        yield Result(
            f"Median small Set beside {options.fairness_writers} writers of {decimal(options.fairness_value)} values",
            f"{median(beside) * 1000:.1f} ms against {median(alone) * 1000:.2f} ms alone: {ratio:.1f} times",
            f"at most {RATIO_MAX} times",
            # Refusing every large write would meet any ratio.
            ratio <= RATIO_MAX and rate > 0,
            f"{len(beside):,} small Sets under load, slowest {max(beside) * 1000:,.0f} ms; "
            f"retried: {describe_errors(small.errors)}. "
            f"Large Sets: {decimal(rate)}/s; refused: {describe_errors(large.errors)}",
        )


def time_small_sets(node: Node, seconds: float, tally: Tally) -> list[float]:
    """Returns the latencies of sequential Sets. A refused Set is retried, and its latency includes the retries."""
    latencies: list[float] = []
    end = time.monotonic() + seconds
    with Connection(node.resp_port) as connection:
        while not latencies or time.monotonic() < end:
            started = time.monotonic()
            while not set_value(connection, b"small", SMALL_BYTES, tally):
                node.check_running()
                if time.monotonic() - started > RETRY_SECONDS:
                    raise BenchmarkError(f"a small Set failed for {RETRY_SECONDS} s: {describe_errors(tally.errors)}")
                time.sleep(PAUSE_SECONDS)
            latencies.append(time.monotonic() - started)
            time.sleep(PAUSE_SECONDS)
    return latencies


def set_value(connection: Connection, name: bytes, value_bytes: int, tally: Tally) -> bool:
    reply = connection.call(b"SET", name, value(value_bytes))
    tally.record(reply.message if isinstance(reply, Failure) else None)
    return not isinstance(reply, Failure)
