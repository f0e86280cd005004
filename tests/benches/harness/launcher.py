"""The options that all benchmarks take, and the loop that runs their parts."""

import argparse
import signal
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from . import machine
from .report import BenchmarkError, Report, progress


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--directory", type=directory, default="/var/tmp", metavar="DIR", help="where to keep data; must be on a disk")
    add("--allow-busy", action="store_true", help="run on a busy machine, as a smoke test; writes no page")


def directory(text: str) -> Path:
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a directory")
    return Path(text)


def refuse_busy_machine(options: argparse.Namespace) -> None:
    try:
        if not options.allow_busy:
            machine.check_idle()
    except BenchmarkError as error:
        sys.exit(f"Not starting, because {error}.\nStop the other load, or add --allow-busy for a smoke test.")


def run(parts: Mapping[str, Callable[[], None]], report: Report, options: argparse.Namespace) -> None:
    """Runs each part, even after another has failed, and prints the report. Other load during a part is an error."""
    # SystemExit unwinds the context managers, which stop the servers and remove their data.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        for name, part in parts.items():
            started, before, other_load = time.monotonic(), machine.CpuTimes.now(), ""
            try:
                part()
                if not options.allow_busy:
                    other_load = f", beside {machine.check_undisturbed(before, machine.CpuTimes.now()):.0%} other load"
            except (BenchmarkError, OSError) as error:
                report.abandon(f"{name}: {error}")
            progress(f"{name} took {time.monotonic() - started:.0f} s{other_load}")
    finally:
        print(report.markdown(), flush=True)
