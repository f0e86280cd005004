"""The state's size on disk after everything is deleted, without further writes."""

import argparse
import time
from collections.abc import Iterator

from harness.holdfast import cluster
from harness.process import request
from harness.report import BenchmarkError, Result
from harness.units import AddOption, decimal, positive, size, value_size

from ..load import fill

SHARE_MAX = 0.10


def add_options(add: AddOption) -> None:
    add("--delete-data", type=size, default="1.5GB", metavar="SIZE", help="data to store and delete")
    add("--delete-value", type=value_size, default="100KB", metavar="SIZE", help="value size")
    add("--delete-memory", type=size, default="2GiB", metavar="SIZE", help="memory.limit")
    add("--delete-seconds", type=positive, default=120, metavar="S", help="longest wait for the space")


def run(options: argparse.Namespace) -> Iterator[Result]:
    keys = max(1, options.delete_data // options.delete_value)
    stored = keys * options.delete_value
    target = SHARE_MAX * stored
    config = {"memory": {"limit": f"{options.delete_memory}B"}}
    with cluster(options.holdfastd, options.directory, config) as [node]:
        loaded = fill(node, range(keys), options.delete_value)
        node.settle()
        state_before, log_before = node.disk_bytes("state"), node.disk_bytes("log")
        if state_before < target:
            raise BenchmarkError(f"only {decimal(state_before)} reached the state's files; raise --delete-data")

        started = time.monotonic()
        status, body = request(node.client_port, "DELETE", "/v1/kv?all=true")
        if status >= 300:
            raise BenchmarkError(f"deleting all keys failed with status {status}: {body}")
        while (state := node.disk_bytes("state")) >= target and time.monotonic() - started < options.delete_seconds:
            node.check_running()
            time.sleep(0.5)
        yield Result(
            f"State on disk after deleting {decimal(stored)}",
            f"{decimal(state)} ({state / stored:.1%}) after {time.monotonic() - started:.0f} s",
            f"under {SHARE_MAX:.0%} within {options.delete_seconds:g} s",
            state < target,
            f"State before: {decimal(state_before)}. Log: {decimal(log_before)} before, "
            f"{decimal(node.disk_bytes('log'))} after. {decimal(options.delete_value)} values {loaded}",
        )
