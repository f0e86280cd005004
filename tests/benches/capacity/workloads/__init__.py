"""The workloads, one per module. Each starts its own servers, and yields its results as they become known."""

import argparse
from collections.abc import Iterator
from typing import Protocol

from harness.report import Result
from harness.units import AddOption

from . import delete, fairness, get_cost, memory_loads, peak_rss, write_cost, zipf


class Workload(Protocol):
    def add_options(self, add: AddOption) -> None: ...

    def run(self, options: argparse.Namespace) -> Iterator[Result]: ...


WORKLOADS: dict[str, Workload] = {
    "rss": peak_rss,
    "loads": memory_loads,
    "zipf": zipf,
    "get": get_cost,
    "write": write_cost,
    "delete": delete,
    "fairness": fairness,
}
