"""Runs the selected workloads and prints a Markdown table. Exits with 1 if a target is missed."""

import argparse
import shutil
import sys
from functools import partial

from harness import launcher
from harness.report import Report, progress

from . import cgroup
from .workloads import WORKLOADS


def main() -> int:
    options, report = parse_options(), Report()
    launcher.refuse_busy_machine(options)

    def run(name: str) -> None:
        for result in WORKLOADS[name].run(options):
            progress(f"{result.title}: {result.measured}")
            report.results.append(result)

    launcher.run({name: partial(run, name) for name in options.workloads}, report, options)
    return 1 if report.errors or not all(result.is_met for result in report.results) else 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="capacity",
        description="Measures memory, disk and I/O costs at capacity. Sizes take units, as in 100KB or 2GiB.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--holdfastd", default="holdfastd", metavar="PROGRAM", help="the server to measure")
    add("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), metavar="NAME", help="what to run")
    launcher.add_options(parser)
    for name, workload in WORKLOADS.items():
        workload.add_options(parser.add_argument_group(name, workload.__doc__).add_argument)
    options = parser.parse_args()

    # Fail now rather than after the first workloads.
    programs = [options.holdfastd, *([options.valkey] if "zipf" in options.workloads else [])]
    for program in programs:
        if not shutil.which(program):
            parser.error(
                f"{program} is not an executable; set --holdfastd and --valkey, or use `make suite NAME=bench-capacity`"
            )
    if options.cgroup and not cgroup.has_memory_controller(options.cgroup):
        parser.error(
            f"--cgroup {options.cgroup} must be a cgroup v1 memory directory, "
            "or a cgroup v2 directory with `memory` in cgroup.subtree_control"
        )
    return options


if __name__ == "__main__":
    sys.exit(main())
