"""File bytes read per Get of a small value that is only on disk, as the number of keys grows."""

import argparse
import random
import time
from collections.abc import Iterator

from harness.holdfast import Node, cluster
from harness.report import BenchmarkError, Result, describe_errors
from harness.resp import Connection, read_error
from harness.units import AddOption, count, decimal, size, value_size

from ..load import Tally, fill, key

PIPELINE = 50
BYTES_MAX = 16_000


def add_options(add: AddOption) -> None:
    add("--get-keys", type=count, nargs="+", default=[1_000_000, 10_000_000], metavar="N", help="key counts")
    add("--get-value", type=value_size, default="100B", metavar="SIZE", help="value size")
    add("--get-memory", type=size, default="32MiB", metavar="SIZE", help="memory.max_bytes")
    add("--get-reads", type=count, default=10_000, metavar="N", help="Gets to measure, after as many to warm up")


def run(options: argparse.Namespace) -> Iterator[Result]:
    rng = random.Random(0)
    config = {"memory": {"max_bytes": f"{options.get_memory}B"}}
    with cluster(options.holdfastd, options.directory, config) as [node]:
        stored = 0
        for keys in sorted(set(options.get_keys)):
            loaded = fill(node, range(stored, keys), options.get_value)
            stored = keys
            node.settle()
            sample = rng.sample(range(keys), min(keys, 2 * options.get_reads))
            warm_up, measured = sample[: len(sample) // 2], sample[len(sample) // 2 :]
            read(node, warm_up, options.get_value)

            misses, file_bytes = node.metric("memory_misses_total"), node.io_bytes("rchar")
            started = time.monotonic()
            reads = read(node, measured, options.get_value)
            rate = len(measured) / (time.monotonic() - started)
            file_bytes = node.io_bytes("rchar") - file_bytes
            # Memory hits read no file, and would dilute the mean.
            misses = min(node.metric("memory_misses_total") - misses, len(measured))
            if not misses:
                raise BenchmarkError(f"all of {keys:,} keys fit in memory; raise --get-keys or lower --get-memory")
            yield Result(
                f"File bytes per Get of an evicted value, {keys:,} keys",
                decimal(file_bytes / misses),
                f"at most {decimal(BYTES_MAX)}",
                file_bytes / misses <= BYTES_MAX and not reads.errors,
                f"{misses:,.0f} of {len(measured):,} Gets missed memory, {rate:,.0f} Gets/s; "
                f"failed: {describe_errors(reads.errors)}. {decimal(options.get_value)} values {loaded}",
            )


def read(node: Node, indexes: list[int], value_bytes: int) -> Tally:
    reads = Tally()
    with Connection(node.resp_port) as connection:
        for start in range(0, len(indexes), PIPELINE):
            for reply in connection.pipeline([(b"GET", key(index)) for index in indexes[start : start + PIPELINE]]):
                reads.record(read_error(reply, value_bytes))
    return reads
