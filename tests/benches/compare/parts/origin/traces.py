"""Replays traces: the files of `--trace` at the same time, and a busy one against one cache at a time."""

import random
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from harness.report import BenchmarkError, progress
from harness.units import decimal

from ...comparison import Comparison, Target, spread
from ...settings import PLAIN, Settings
from ...trace import Trace, load
from . import driver
from .caches import API_VALUE_BYTES, BY_RATE, INSTANCES, THREE_NGINX, Cache, Testbed
from .driver import Phase, Read

LATE_SHARE_MAX = 0.05
CPU_TARGET = Target(1.5, is_upper=True)
# Its credit is below. Each line is the number of a product page.
BUSY_TRACE = Path(__file__).with_name("web07.txt.xz")
BUSY_RATE = 2_000
BUSY_OPTIONS = [f"rate={BUSY_RATE}", "ttl=10", "warm-up=12", "latency=0.05"]
# The credits of the public traces, by the start of their file names.
CREDITS = {
    "nasa-": "The NASA traces are 10,000 requests each from the Kennedy Space Center's server in July and August "
    "1995, collected by\nJim Dumoulin and contributed to the "
    "[Internet Traffic Archive](https://ita.ee.lbl.gov/html/contrib/NASA-HTTP.html) by\n"
    "Martin Arlitt and Carey Williamson.",
    "web07": "web07 is a shop's product page requests from July 2013, © headissue GmbH, Jens Wilke (cache2k),\n"
    "[CC BY 4.0](https://creativecommons.org/licenses/by/4.0/).",
}


def run(settings: Settings, report: Comparison) -> None:
    with ExitStack() as stack:
        runs = [(start(settings, stack, trace), split(trace)) for trace in settings.traces]
        progress(f"the replay takes {max(trace.reads[-1][0] for trace in settings.traces):,.0f} s")
        driver.drive(runs, stack)
    measured = [phases[-1] for _, phases in runs]
    _report("Traces", "The TTL is that after the speed-up.", settings.traces, measured, settings, report)


def run_busy(settings: Settings, report: Comparison) -> None:
    """Two cores cannot serve all caches at this rate, so they take turns."""
    trace = replace(load(str(BUSY_TRACE), BUSY_OPTIONS), name="web07")
    phases = split(trace)
    with ExitStack() as stack:
        caches = start(settings, stack, trace)
        for cache in caches:
            driver.drive([([cache], phases)], stack)
            # Holdfast would go on refreshing while the next cache is measured.
            for server in cache.servers:
                server.process.kill()
    measured = replace(phases[-1], late_reads=phases[-1].late_reads // len(caches))
    summary = f"Each cache in turn gets {BUSY_RATE:,} reads a second."
    _report("A busy trace", summary, [trace], [measured], settings, report)


def _report(
    title: str, summary: str, traces: Sequence[Trace], measured: Sequence[Phase], settings: Settings, report: Comparison
) -> None:
    credits = [text for name, text in CREDITS.items() if any(phase.name.startswith(name) for phase in measured)]
    introduction = (
        f"{summary} A response has {decimal(API_VALUE_BYTES)}. The CPU is that of all instances, with their idle "
        f"cost.\n{driver.describe(measured)}"
    )
    report.section(
        title,
        "\n\n".join([introduction, *credits]),
        ["Trace", "Speed", "TTL", "Reads", *measured[0].header(), "CPU per read (µs)"],
        [
            [trace.name, f"{trace.speed:g}", f"{trace.ttl_seconds:.3g} s", f"{len(phase.reads):,}", *row, cpu]
            for trace, phase in zip(traces, measured, strict=True)
            for row, cpu in zip(phase.rows(), _cpu_per_read(phase), strict=True)
        ],
    )
    for trace, phase in zip(traces, measured, strict=True):
        # The builds come first.
        ours, *second = (phase.against_nginx("cpu_seconds", name) for name in [*phase.counts][: len(settings.builds)])
        if THREE_NGINX in phase.counts:
            report.target(f"CPU per read: {phase.name}, against three nginx", ours, CPU_TARGET, *second)
        figures = {"Speed": f"{trace.speed:g}", "TTL": f"{trace.ttl_seconds:.3g} s", "Reads": f"{len(phase.reads):,}"}
        figures["CPU against three nginx"] = spread(ours)
        if second:
            figures[report.baseline] = spread(second[0])
        for column in ("Origin calls", "Waited", "Stale"):
            cells = phase.column(column).items()
            figures |= {f"{column}: {name}": cell for name, cell in cells if not name.startswith(PLAIN)}
        for row, cell in figures.items():
            report.publish(row, {trace.name: cell})
    for phase in measured:
        phase.check_served()
        if (late := phase.late_reads / len(phase.reads)) > LATE_SHARE_MAX:
            raise BenchmarkError(f"{late:.0%} of the reads of {phase.name} were late; lower speed= or use fewer traces")


def start(settings: Settings, stack: ExitStack, trace: Trace) -> list[Cache]:
    testbed = Testbed(settings, stack, trace.ttl_seconds, trace.latency_seconds, is_api=True)
    caches = [testbed.holdfast(build, BY_RATE) for build in settings.builds]
    keys = len({key for _, key in trace.reads})
    # A speed-up would magnify nginx's late expiry.
    return caches + (testbed.nginx(keys, rounds_expiry=True) if settings.has_peers else [])


def split(trace: Trace) -> list[Phase]:
    """Returns the warm-up and the phase that counts."""
    rng, warm_up = random.Random(0), trace.warm_up_seconds
    reads = [Read(seconds, key, rng.randrange(INSTANCES)) for seconds, key in trace.reads]
    counted = [read._replace(seconds=read.seconds - warm_up) for read in reads if read.seconds >= warm_up]
    return [Phase(f"{trace.name}, warm-up", reads[: len(reads) - len(counted)]), Phase(trace.name, counted)]


def _cpu_per_read(phase: Phase) -> list[str]:
    return [f"{counts.cpu_seconds * 1e6 / counts.reads:,.0f}" for counts in phase.counts.values()]
