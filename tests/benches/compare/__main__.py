"""Runs the selected parts and prints the results. Exits with 1 after an error, but not for a missed target."""

import argparse
import os
import signal
import sys
import time
from pathlib import Path

from capacity.report import BenchmarkError, progress
from capacity.units import count

from . import page
from .parts import PARTS, QUICK_PARTS
from .report import Report
from .settings import BASELINE, HOLDFAST, RELEASE, Build, Settings, program, resp_program

# Keys, rounds and seconds per run.
DEFAULT_SIZES = (400_000, 3, 2)
QUICK_SIZES = (50_000, 3, 1)


def main() -> int:
    settings, parts, output = parse_options()
    # SystemExit unwinds the context managers, which stop the servers and remove their data.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: sys.exit(128 + received))

    head, report = page.head(settings), Report()
    print(head, flush=True)
    for name in parts:
        started = time.monotonic()
        try:
            PARTS[name].run(settings, report)
        except (BenchmarkError, OSError) as error:
            report.abandon(f"{name}: {error}")
        progress(f"{name} took {time.monotonic() - started:.0f} s")
    print(report.markdown())
    if output and report.errors:
        progress(f"{output} was not written, because of the errors above")
    elif output:
        output.write_text(f"{head}\n{report.markdown()}")
    return 1 if report.errors else 0


def parse_options() -> tuple[Settings, list[str], Path | None]:
    """Returns the settings, the parts to run, and the page to write."""
    parser = argparse.ArgumentParser(prog="compare", description=__doc__)
    add = parser.add_argument
    add("--build", type=Path, required=True, metavar="DIR", help="the directory of the holdfast and holdfastd to test")
    add("--baseline", type=Path, metavar="DIR", help="another build, measured in the same rounds")
    add("--release", type=Path, metavar="DIR", help=f"a release build of {RELEASE}, the reference for revalidations")
    add("--quick", action="store_true", help="compare only the two builds, in short runs; needs --baseline")
    add("--parts", nargs="+", choices=PARTS, metavar="PART", help=f"what to run: {', '.join(PARTS)}")
    for index, (flag, meaning) in enumerate([("--keys", "keys"), ("--rounds", "rounds"), ("--seconds", "run length")]):
        add(flag, type=count, metavar="N", help=f"{meaning} ({DEFAULT_SIZES[index]}; quick: {QUICK_SIZES[index]})")
    add("--directory", type=Path, default="/var/tmp", metavar="DIR", help="where to keep data; must be on a disk")
    add("--page", type=Path, metavar="FILE", help="where to write the results, unless --parts or --quick is given")
    options = parser.parse_args()

    named = {HOLDFAST: options.build, BASELINE: options.baseline, RELEASE: options.release}
    builds = {name: Build(name, path.resolve()) for name, path in named.items() if path}
    for build in builds.values():
        if not all(os.access(path, os.X_OK) for path in (build.cli, build.server)):
            parser.error(f"{build.directory} must hold the executables holdfast and holdfastd")
    if options.quick and not options.baseline:
        parser.error("--quick compares two builds; name the other one with --baseline")
    for directory in [options.directory, *([options.page.parent] if options.page else [])]:
        if not directory.is_dir():
            parser.error(f"{directory} is not a directory")

    keys, rounds, seconds = QUICK_SIZES if options.quick else DEFAULT_SIZES
    release = builds.pop(RELEASE, None)
    settings = Settings(
        builds=list(builds.values()),
        release=release,
        has_peers=not options.quick,
        directory=options.directory,
        rounds=options.rounds or rounds,
        seconds=options.seconds or seconds,
        keys=options.keys or keys,
    )
    parts = options.parts or (QUICK_PARTS if options.quick else list(PARTS))
    # Fail now rather than after the first parts.
    try:
        for suffix in ("server", "benchmark"):
            resp_program(suffix)
        for part in (PARTS[name] for name in parts):
            for name in part.programs + (part.peers if settings.has_peers else ()):
                program(name)
    except BenchmarkError as error:
        parser.error(str(error))
    return settings, parts, None if options.parts or options.quick else options.page


if __name__ == "__main__":
    sys.exit(main())
