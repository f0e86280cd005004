"""Peak RSS of a node that holds more data than its value tier, under concurrent batch readers."""

import argparse
import random
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from harness.holdfast import Node, cluster
from harness.report import BenchmarkError, Result, describe_errors
from harness.resp import Connection, read_error
from harness.units import MIB, AddOption, count, decimal, mib, positive, size, value_size

from .. import cgroup
from ..load import BACKOFF_SECONDS, Tally, fill, key, workers

# The server's limits for one batch read.
BATCH_BYTES_MAX = 8 * MIB
BATCH_KEYS_MAX = 1000
TARGET = "below the limit"


def add_options(add: AddOption) -> None:
    add("--rss-limits", type=size, nargs="+", default=[256 * MIB, 2048 * MIB], metavar="SIZE", help="memory.limit")
    add("--rss-shards", type=count, nargs="+", default=[1, 32], metavar="N", help="shard counts")
    add("--rss-data-factor", type=positive, default=10, metavar="N", help="data as a multiple of the value tier")
    add("--rss-value", type=value_size, default="100KB", metavar="SIZE", help="value size")
    add("--rss-readers", type=count, default=400, metavar="N", help="concurrent readers")
    add("--rss-batch", type=count, default=80, metavar="N", help="keys per MGET, reduced to fit the server's limits")
    add("--rss-seconds", type=positive, default=30, metavar="S", help="duration of the reads")
    add("--cgroup", type=Path, metavar="DIRECTORY", help="enforce each limit in a child of this delegated cgroup")


def run(options: argparse.Namespace) -> Iterator[Result]:
    for limit in options.rss_limits:
        for shards in options.rss_shards:
            name = f"Peak RSS, limit {mib(limit)}, {shards} shard{'s' if shards > 1 else ''}"
            try:
                yield measure(options, name, limit, shards)
            except BenchmarkError as error:
                # A node that its cgroup killed is a result, and the other combinations still run.
                yield Result(name, "failed", TARGET, False, str(error))


def measure(options: argparse.Namespace, name: str, limit: int, shards: int) -> Result:
    with ExitStack() as stack:
        launcher = stack.enter_context(cgroup.limited(options.cgroup, limit)) if options.cgroup else []
        config = {"memory": {"limit": f"{limit}B"}}
        running = cluster(options.holdfastd, options.directory, config, shards=shards, launcher=launcher)
        [node] = stack.enter_context(running)
        tier = node.metric("memory_budget_bytes", 'budget="values"')
        keys = max(1, int(options.rss_data_factor * tier / options.rss_value))
        loaded = fill(node, range(keys), options.rss_value)
        peak_loading = node.memory_bytes("VmHWM")

        batch = min(options.rss_batch, BATCH_KEYS_MAX, BATCH_BYTES_MAX // options.rss_value, keys)
        started = time.monotonic()
        reads = read_batches(options, node, keys, batch)
        rate = reads.successes * batch * options.rss_value / (time.monotonic() - started)
        peak = node.memory_bytes("VmHWM")

    detail = (
        f"{'Enforced by a cgroup' if options.cgroup else 'Not enforced'}. "
        f"{mib(keys * options.rss_value)} of {decimal(options.rss_value)} values over a tier of {mib(tier)}; "
        f"{loaded}; peak {mib(peak_loading)} before the reads. {options.rss_readers} readers: "
        f"{reads.successes:,} MGETs of {batch} keys answered, {decimal(rate)}/s; "
        f"refused: {describe_errors(reads.errors)}"
    )
    # Refusing every read would keep any limit.
    return Result(name, mib(peak), TARGET, peak < limit and reads.successes > 0, detail)


def read_batches(options: argparse.Namespace, node: Node, keys: int, batch: int) -> Tally:
    reads = Tally()

    def read(index: int, stop: threading.Event) -> None:
        rng = random.Random(index)
        with Connection(node.resp_port) as connection:
            while not stop.is_set():
                error = read_batch(connection, rng.sample(range(keys), batch), options.rss_value)
                reads.record(error)
                if error:
                    stop.wait(BACKOFF_SECONDS)

    with workers(options.rss_readers, read) as stop:
        stop.wait(options.rss_seconds)
    return reads


def read_batch(connection: Connection, indexes: list[int], value_bytes: int) -> str | None:
    """Returns the first error of one MGET."""
    reply = connection.call(b"MGET", *map(key, indexes))
    errors = (read_error(item, value_bytes) for item in (reply if isinstance(reply, list) else [reply]))
    return next(filter(None, errors), None)
