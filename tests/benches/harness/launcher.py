"""The options that both benchmarks take, and the loop that runs their parts."""

import argparse
import signal
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from .report import BenchmarkError, Report, progress


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--directory", type=directory, default="/var/tmp", metavar="DIR", help="where to keep data; must be on a disk")


def directory(text: str) -> Path:
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a directory")
    return Path(text)


def run(parts: Mapping[str, Callable[[], None]], report: Report) -> None:
    """Runs each part, even after another has failed, and prints the report."""
    # SystemExit unwinds the context managers, which stop the servers and remove their data.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        for name, part in parts.items():
            started = time.monotonic()
            try:
                part()
            except (BenchmarkError, OSError) as error:
                report.abandon(f"{name}: {error}")
            progress(f"{name} took {time.monotonic() - started:.0f} s")
    finally:
        print(report.markdown(), flush=True)
