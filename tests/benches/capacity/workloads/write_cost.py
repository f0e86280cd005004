"""Bytes that one node writes per byte stored, including the log, flushes and compactions."""

import argparse
from collections.abc import Iterator

from harness.holdfast import cluster
from harness.report import Result
from harness.units import AddOption, decimal, size, value_size

from ..load import fill

RATIO_MAX = 3.5


def add_options(add: AddOption) -> None:
    add("--write-data", type=size, default="1.3GB", metavar="SIZE", help="data to store")
    add("--write-value", type=value_size, default="100KB", metavar="SIZE", help="value size")
    add("--write-memory", type=size, default="2GiB", metavar="SIZE", help="memory.limit")


def run(options: argparse.Namespace) -> Iterator[Result]:
    keys = max(1, options.write_data // options.write_value)
    stored = keys * options.write_value
    config = {"memory": {"limit": f"{options.write_memory}B"}}
    with cluster(options.holdfastd, options.directory, config) as [node]:
        before = {field: node.io_bytes(field) for field in ("wchar", "write_bytes")}
        loaded = fill(node, range(keys), options.write_value)
        node.settle()
        calls, pages = ((node.io_bytes(field) - start) / stored for field, start in before.items())
        yield Result(
            f"Bytes written per byte stored, {decimal(options.write_value)} values",
            f"{max(calls, pages):.2f}",
            f"at most {RATIO_MAX}",
            max(calls, pages) <= RATIO_MAX,
            f"{calls:.2f} in write calls, {pages:.2f} in dirtied pages. {decimal(stored)} {loaded}. "
            f"Afterwards: state {decimal(node.disk_bytes('state'))}, log {decimal(node.disk_bytes('log'))}",
        )
