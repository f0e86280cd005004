"""Times `holdfastd reshard` from one shard to 25 and back."""

import argparse
import subprocess
import time

from harness import holdfast
from harness.holdfast import Build
from harness.process import scratch
from harness.report import BenchmarkError, Report, Result

from .cluster import SHARDS, fill

SECONDS_MAX = 120


def run(build: Build, options: argparse.Namespace, report: Report) -> None:
    with scratch(options.directory) as root:
        first, spread, merged = (str(root / name) for name in ("first.snap", "spread.snap", "merged.snap"))
        with holdfast.cluster(build.server, options.directory, {}) as (node,):
            fill(node, options.reshard_keys)
            execute(build.cli, "-e", f"127.0.0.1:{node.client_port}", "snapshot", "save", first)
        for source, target, shards, rule in ((first, spread, SHARDS, "redis"), (spread, merged, 1, "whole_key")):
            began = time.monotonic()
            execute(build.server, "reshard", source, target, "--shards", str(shards), "--slot-rule", rule)
            took = time.monotonic() - began
            title = f"Reshard {options.reshard_keys:,} keys to {shards} shard(s)"
            report.results.append(Result(title, f"{took:.0f} s", f"{SECONDS_MAX} s", took <= SECONDS_MAX))


def execute(*command: str) -> None:
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise BenchmarkError(f"`{' '.join(command)}` failed: {ended.stderr[-300:]}")
