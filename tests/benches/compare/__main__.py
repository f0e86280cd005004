"""Runs the selected parts and prints the results. Exits with 1 after an error, but not for a missed target."""

import argparse
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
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
from .parts.calls.rows import ROWS as CALL_ROWS
from .parts.libraries import application
from .parts.libraries.rows import CALLERS, LANGUAGES
from .parts.libraries.rows import ROWS as LIBRARY_ROWS
from .settings import BASELINE, HOLDFAST, PLAIN, RELEASE, TARGET, Settings
from .waves.rows import rows

# Keys, rounds and seconds per run.
DEFAULT_SIZES = (400_000, 3, 2)
QUICK_SIZES = (50_000, 3, 1)
GRPC_CLIENT = TARGET / "client-go/bench"
RUST_APPLICATION = TARGET / "release/examples/bench-application"
TRACE_HELP = (
    "replay lines of `seconds key`, or of `key` at rate=N a second; also takes ttl=60, warm-up=0, latency=0.2 "
    "(all in seconds) and speed=1; repeat it to replay several files at once"
)


def main() -> int:
    options, settings = parse_options(sys.argv[1:])
    launcher.refuse_busy_machine(options)
    parts = {name: PARTS[name] for name in options.parts}
    # Fail now rather than after the first parts.
    try:
        for suffix in ("server", "benchmark") if settings.uses_valkey else ():
            resp_program(suffix)
        for part in parts.values():
            for name in part.programs + (part.peers if settings.has_peers else ()):
                program(name)
            if part.has_grpc_client and not os.access(settings.grpc_client, os.X_OK):
                raise BenchmarkError(f"{settings.grpc_client} is missing; run `.ci/client-go build-bench`")
        for language in (settings.languages or LANGUAGES) if "libraries" in parts else ():
            application.command(language, settings)
    except BenchmarkError as error:
        sys.exit(str(error))

    report = Comparison(baseline=settings.builds[-1].name if settings.builds[1:] else BASELINE)
    print(page.head(settings), page.provenance(settings), sep="\n", flush=True)
    recorder = page.Recorder(report)
    try:
        launcher.run({name: partial(run_part, name, settings, recorder) for name in parts}, report, options)
    except BaseException:
        # The parts before this one are still written.
        report.errors.append("interrupted")
        raise
    finally:
        if options.page:
            write_page(options.page, settings, recorder, list(parts))
    return 1 if report.errors else 0


def write_page(path: Path, settings: Settings, recorder: page.Recorder, parts: Sequence[str]) -> None:
    if blocks := recorder.blocks():
        before = path.read_text() if path.exists() else ""
        head = f"{page.head(settings, before)}\n{recorder.report.introduction}\n"
        path.write_text(page.merge(before, head, blocks, list(PARTS)))
    if missing := " ".join(name for name in parts if name not in blocks):
        progress(f"some parts of {path} were not written; repeat them with --publish --parts {missing}")


def run_part(name: str, settings: Settings, recorder: page.Recorder) -> None:
    if not PARTS[name].depends_on_speed:
        settings = replace(settings, builds=[build for build in settings.builds if build.name != PLAIN])
    recorder.begin(name, replace(settings, uses_valkey=PARTS[name].uses_valkey))
    PARTS[name].run(settings, recorder.report)


def parse_options(arguments: Sequence[str]) -> tuple[argparse.Namespace, Settings]:
    parser = argparse.ArgumentParser(prog="compare", description=__doc__)
    add = parser.add_argument
    add("--build", type=Path, required=True, metavar="DIR", help="the directory of the holdfast and holdfastd to test")
    add("--baseline", type=Path, metavar="DIR", help="another build, measured in the same rounds")
    add("--plain", type=Path, metavar="DIR", help="the same build without PGO, measured unless there is a baseline")
    add("--grpc-client", type=Path, default=GRPC_CLIENT, metavar="FILE", help="what `.ci/client-go build-bench` builds")
    add("--rust-application", type=Path, default=RUST_APPLICATION, metavar="FILE", help="the example bench-application")
    add("--release", type=Path, metavar="DIR", help="a release build of d655ef6, the reference for revalidations")
    add("--quick", action="store_true", help="compare only the two builds, in short runs; needs --baseline")
    add("--parts", nargs="+", choices=PARTS, metavar="PART", help=f"what to run: {', '.join(PARTS)}")
    parts_of = {name: [row.part] for name, row in rows(DEFAULT_SIZES[0]).items()}
    parts_of |= {name: ["calls", "latency"] for name in CALL_ROWS}
    parts_of |= {name: ["libraries"] for name in LIBRARY_ROWS}
    names = list(parts_of)
    add("--loads", nargs="+", choices=names, metavar="LOAD", help=f"the rows to measure: {', '.join(names)}")
    add("--languages", nargs="+", choices=LANGUAGES, default=[], help="only these languages of the part libraries")
    add("--callers", nargs="+", type=int, choices=CALLERS, default=[], help="only its rows with so many callers")
    add("--tls", nargs="+", choices=["off", "on"], default=[], help="only its rows without or with TLS")
    add("--trace", nargs="+", action="append", default=[], metavar=("FILE", "NAME=N"), help=TRACE_HELP)
    for index, (flag, meaning) in enumerate([("--keys", "keys"), ("--rounds", "rounds"), ("--seconds", "run length")]):
        add(flag, type=count, metavar="N", help=f"{meaning} ({DEFAULT_SIZES[index]}; quick: {QUICK_SIZES[index]})")
    launcher.add_options(parser)
    add("--page", type=Path, metavar="FILE", help="where to write the results of a full run on an idle machine")
    add("--publish", action="store_true", help="also write the page for --parts or --trace, and keep its other parts")
    options = parser.parse_args(arguments)

    named = {HOLDFAST: options.build, BASELINE: options.baseline, RELEASE: options.release}
    named[PLAIN] = None if options.baseline else options.plain
    builds = {name: Build(name, path.resolve()) for name, path in named.items() if path}
    for build in builds.values():
        if not all(os.access(path, os.X_OK) for path in (build.cli, build.server)):
            parser.error(f"{build.directory} must hold the executables holdfast and holdfastd")
    if options.quick and not options.baseline:
        parser.error("--quick compares two builds; name the other one with --baseline")
    if options.loads:
        owners = list(dict.fromkeys(part for name in names if name in options.loads for part in parts_of[name]))
        options.parts = options.parts or owners
        if not {*owners, "instructions"} & set(options.parts):
            parser.error(f"--loads selects rows of {', '.join(owners)} and instructions; add one of them to --parts")
    if is_narrowed := bool(options.languages or options.callers or options.tls):
        options.parts = options.parts or ["libraries"]
        if "libraries" not in options.parts:
            parser.error("--languages, --callers and --tls select rows of the part libraries; add it to --parts")
    if options.publish and (options.loads or is_narrowed or options.quick or options.allow_busy or not options.page):
        parser.error(
            "--publish needs --page and whole parts on an idle machine: "
            "no --loads, --languages, --callers, --tls, --quick or --allow-busy"
        )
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

    if (options.parts and not options.publish) or options.quick or options.allow_busy:
        options.page = None
    options.parts = options.parts or (QUICK_PARTS if options.quick else DEFAULT_PARTS)

    keys, rounds, seconds = QUICK_SIZES if options.quick else DEFAULT_SIZES
    release = builds.pop(RELEASE, None)
    settings = Settings(
        builds=list(builds.values()),
        release=release,
        has_peers=not options.quick,
        directory=options.directory,
        grpc_client=options.grpc_client,
        rust_application=options.rust_application,
        rounds=options.rounds or rounds,
        seconds=options.seconds or seconds,
        keys=options.keys or keys,
        loads=tuple(options.loads or ()),
        languages=tuple(options.languages),
        callers=tuple(options.callers),
        tls=tuple(choice == "on" for choice in options.tls),
        traces=tuple(traces),
        uses_valkey=any(PARTS[name].uses_valkey for name in options.parts),
    )
    return options, settings


if __name__ == "__main__":
    sys.exit(main())
