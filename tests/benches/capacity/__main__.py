"""Runs the selected workloads and prints a Markdown table. Exits with 1 if a target is missed."""

import argparse
import shutil
import signal
import sys
import time
from pathlib import Path

from . import cgroup
from .report import HEADER, BenchmarkError, Result, progress
from .workloads import WORKLOADS


def main() -> int:
    options = parse_options()
    # SystemExit unwinds the context managers, which stop the servers and remove their data.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))

    print(HEADER, flush=True)
    all_met = True
    for name in options.workloads:
        started = time.monotonic()
        try:
            for result in WORKLOADS[name].run(options):
                print(result.row(), flush=True)
                all_met &= result.is_met
        except (BenchmarkError, OSError) as error:
            print(Result(name, "failed", "", False, str(error)).row(), flush=True)
            all_met = False
        progress(f"{name} took {time.monotonic() - started:.0f} s")
    return 0 if all_met else 1


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="capacity",
        description="Measures memory, disk and I/O costs at capacity. Sizes take units, as in 100KB or 2GiB.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--holdfastd", default="holdfastd", metavar="PROGRAM", help="the server to measure")
    add("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), metavar="NAME", help="what to run")
    add("--directory", type=Path, default="/var/tmp", help="where to keep data; must be on a disk, not in memory")
    for name, workload in WORKLOADS.items():
        workload.add_options(parser.add_argument_group(name, workload.__doc__).add_argument)
    options = parser.parse_args()

    # Fail now rather than after the first workloads.
    programs = [options.holdfastd, *([options.valkey] if "zipf" in options.workloads else [])]
    for program in programs:
        if not shutil.which(program):
            parser.error(f"{program} is not an executable; set --holdfastd and --valkey, or use `make bench-capacity`")
    if not options.directory.is_dir():
        parser.error(f"--directory {options.directory} is not a directory")
    if options.cgroup and not cgroup.has_memory_controller(options.cgroup):
        parser.error(
            f"--cgroup {options.cgroup} must be a cgroup v1 memory directory, "
            "or a cgroup v2 directory with `memory` in cgroup.subtree_control"
        )
    return options


if __name__ == "__main__":
    sys.exit(main())
