"""Runs the selected parts and prints the results. Exits with 1 after an error, but not for a missed target."""

import argparse
import os
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from harness import launcher
from harness.holdfast import Build
from harness.process import program
from harness.report import BenchmarkError, progress
from harness.units import count
from harness.valkey import resp_program

from . import page, trace
from .comparison import Comparison
from .parts import DEFAULT_PARTS, PARTS, QUICK_PARTS
from .settings import BASELINE, HOLDFAST, RELEASE, Settings
from .waves.rows import rows

# Keys, rounds and seconds per run.
DEFAULT_SIZES = (400_000, 3, 2)
QUICK_SIZES = (50_000, 3, 1)
TRACE_HELP = (
    "replay lines of `seconds key`, or of `key` at rate=N a second; also takes ttl=60, warm-up=0, latency=0.2 "
    "(all in seconds) and speed=1; repeat it to replay several files at once"
)


def main() -> int:
    options, settings = parse_options(sys.argv[1:])
    launcher.refuse_busy_machine(options)
    parts = {name: PARTS[name] for name in options.parts or (QUICK_PARTS if options.quick else DEFAULT_PARTS)}
    # Fail now rather than after the first parts.
    try:
        for suffix in ("server", "benchmark"):
            resp_program(suffix)
        for part in parts.values():
            for name in part.programs + (part.peers if settings.has_peers else ()):
                program(name)
    except BenchmarkError as error:
        sys.exit(str(error))

    head, report = page.head(settings), Comparison()
    print(head, flush=True)
    launcher.run({name: partial(part.run, settings, report) for name, part in parts.items()}, report, options)
    if options.page and report.errors:
        progress(f"{options.page} was not written, because of the errors above")
    elif options.page:
        options.page.write_text(f"{head}\n{report.markdown(with_targets=False)}")
    return 1 if report.errors else 0


def parse_options(arguments: Sequence[str]) -> tuple[argparse.Namespace, Settings]:
    parser = argparse.ArgumentParser(prog="compare", description=__doc__)
    add = parser.add_argument
    add("--build", type=Path, required=True, metavar="DIR", help="the directory of the holdfast and holdfastd to test")
    add("--baseline", type=Path, metavar="DIR", help="another build, measured in the same rounds")
    add("--release", type=Path, metavar="DIR", help="a release build of d655ef6, the reference for revalidations")
    add("--quick", action="store_true", help="compare only the two builds, in short runs; needs --baseline")
    add("--parts", nargs="+", choices=PARTS, metavar="PART", help=f"what to run: {', '.join(PARTS)}")
    names = list(rows(DEFAULT_SIZES[0]))
    add("--loads", nargs="+", choices=names, metavar="LOAD", help=f"rows of costs and instructions: {', '.join(names)}")
    add("--trace", nargs="+", action="append", default=[], metavar=("FILE", "NAME=N"), help=TRACE_HELP)
    for index, (flag, meaning) in enumerate([("--keys", "keys"), ("--rounds", "rounds"), ("--seconds", "run length")]):
        add(flag, type=count, metavar="N", help=f"{meaning} ({DEFAULT_SIZES[index]}; quick: {QUICK_SIZES[index]})")
    launcher.add_options(parser)
    add("--page", type=Path, metavar="FILE", help="where to write the results of a full run on an idle machine")
    options = parser.parse_args(arguments)

    named = {HOLDFAST: options.build, BASELINE: options.baseline, RELEASE: options.release}
    builds = {name: Build(name, path.resolve()) for name, path in named.items() if path}
    for build in builds.values():
        if not all(os.access(path, os.X_OK) for path in (build.cli, build.server)):
            parser.error(f"{build.directory} must hold the executables holdfast and holdfastd")
    if options.quick and not options.baseline:
        parser.error("--quick compares two builds; name the other one with --baseline")
    if options.loads:
        options.parts = options.parts or ["costs"]
        if not {"costs", "instructions"} & set(options.parts):
            parser.error("--loads selects rows of costs and instructions; add one of them to --parts")
    traces = []
    for file, *words in options.trace:
        try:
            traces.append(trace.load(file, words))
        except argparse.ArgumentTypeError as error:
            parser.error(f"--trace {file}: {error}")
    if traces:
        options.parts = [*(options.parts or ()), "traces"]
    elif "traces" in (options.parts or ()):
        parser.error("the traces part needs a file; name one with --trace")
    if options.page and not options.page.parent.is_dir():
        parser.error(f"{options.page.parent} is not a directory")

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
        loads=tuple(options.loads or ()),
        traces=tuple(traces),
    )
    if options.parts or options.quick or options.allow_busy:
        options.page = None
    return options, settings


if __name__ == "__main__":
    sys.exit(main())
