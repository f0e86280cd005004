"""Origin calls, and the reads that wait, are stale or fail, through a restart, several outages and steady writes."""

from collections.abc import Sequence
from contextlib import ExitStack
from statistics import mean

from ...comparison import Comparison, Target
from ...settings import BASELINE, HOLDFAST, Settings
from . import driver, writes
from .caches import INSTANCES, REFRESH_MODES, UNDER_TEST, Testbed
from .driver import Counts, Phase, Zipf

READS_PER_SECOND = 200
KEYS = 500
TTL_SECONDS = 5
ORIGIN_SECONDS = 0.2
PHASE_SECONDS = 15
# These end at different points of the breaker's open period.
LATER_OUTAGES_SECONDS = (12, 16, 20, 24)
WRITTEN_KEYS = 2
# For each key. It changes faster than the origin responds.
WRITES_PER_SECOND = 10


def run(settings: Settings, report: Comparison) -> None:
    zipf = Zipf(KEYS, READS_PER_SECOND)

    def phase(name: str, seconds: int = PHASE_SECONDS, *, is_up: bool = True, restarts: bool = False) -> Phase:
        return Phase(f"{name}, {seconds} s", zipf.reads(seconds), is_up, restarts)

    first = _, steady, outage, restarted, recovery = [
        phase("Cold"),
        phase("Steady", 2 * PHASE_SECONDS),
        phase("Outage", is_up=False, restarts=True),
        phase("Restarted in the outage", is_up=False),
        phase("Recovery"),
    ]
    phases, recoveries = list(first), {f"{2 * PHASE_SECONDS} s and a restart": recovery}
    for seconds in LATER_OUTAGES_SECONDS:
        phases += [phase("Outage", seconds, is_up=False), phase("Recovery")]
        recoveries[f"{seconds} s"] = phases[-1]
    written = phase("Steady writes")
    written.writes = writes.steady(WRITTEN_KEYS, WRITES_PER_SECOND, PHASE_SECONDS)
    phases.append(written)

    with ExitStack() as stack:
        testbed = Testbed(settings, stack, TTL_SECONDS, ORIGIN_SECONDS)
        caches = [testbed.holdfast(build, mode) for build in settings.builds for mode in REFRESH_MODES]
        caches += [*testbed.nginx(KEYS), testbed.varnish()] if settings.has_peers else []
        driver.drive([(caches, phases)], stack)

    report.section(
        "In front of an origin",
        f"Each of {READS_PER_SECOND} reads per second goes to one of {INSTANCES} instances at random. There are {KEYS} "
        f"keys, with Zipf exponent 1\nand a TTL of {TTL_SECONDS} s. The origin takes {ORIGIN_SECONDS * 1000:.0f} ms, "
        f"and responds with 503 in the outage.\n{driver.describe(phases)}",
        ["Phase", *steady.header()],
        [[phase.name, *row] for phase in first for row in phase.rows()],
    )
    report.section(
        "Recovery after outages",
        f"Stale reads in the {PHASE_SECONDS} s after each outage, and in brackets the time until the first origin "
        "call.",
        ["Cache", *(f"After {outage}" for outage in recoveries), "Mean"],
        [[name, *recovery_cells([phase.counts[name] for phase in recoveries.values()])] for name in recovery.counts],
    )
    for shown, columns in [
        (steady, ["Origin calls", "Waited", "Stale"]),
        (outage, ["Origin calls"]),
        (restarted, ["Failed"]),
        (recovery, ["Waited", "Stale"]),
        (written, ["Origin calls"]),
    ]:
        for column in columns:
            report.publish(f"{shown.name}: {column.lower()}", shown.column(column))
    report_writes(report, written)
    report_baseline(report, phases[:-1])
    steady.check_served()
    calls = steady.against_nginx("calls")
    report.target("Origin calls with `by_rate`, against three nginx", calls, Target(0.8, is_upper=True))
    report.target("Stale reads with `by_rate`", steady.stale_percent(), Target(13.5, is_upper=True, unit="%"))
    stale = [ratio for phase in recoveries.values() for ratio in phase.against_nginx("stale")]
    report.target("Stale reads in a recovery with `by_rate`, against three nginx", stale, Target(1.0, is_upper=True))


def report_writes(report: Comparison, phase: Phase) -> None:
    report.section(
        "Steady writes",
        f"The same reads continue for {PHASE_SECONDS} s, while each of the {WRITTEN_KEYS} most read URLs gets "
        f"{WRITES_PER_SECOND} POSTs per second through the cache.\nThe calls are those for the reads of all keys. The "
        "other columns cover only the written URLs. A read missed a write if\nits response is older than a write that "
        "had completed before the read began.",
        ["Cache", "Origin calls", *writes.WrittenKeys.HEADER],
        [[name, f"{counts.calls:,}", *counts.written.cells()] for name, counts in phase.counts.items()],
    )
    missed = {name: f"{counts.written.outdated_share:.1%}" for name, counts in phase.counts.items()}
    report.publish(f"{phase.name}: missed a write", missed)
    failed = [100 * counts.written.failed_share for name, counts in phase.counts.items() if name == UNDER_TEST]
    report.target("Failed reads of written URLs with `by_rate`", failed, Target(0, is_upper=True, unit="%"))


def report_baseline(report: Comparison, phases: Sequence[Phase]) -> None:
    """Compares the origin calls of the two builds, if there are two."""
    for name in phases[0].counts:
        baseline = name.replace(HOLDFAST, BASELINE)
        if baseline == name or baseline not in phases[0].counts:
            continue
        for state, is_up in (("while it is up", True), ("in all outages", False)):
            counts = [phase.counts for phase in phases if phase.is_origin_up == is_up]
            ours, theirs = (sum(by_cache[cache].calls for by_cache in counts) for cache in (name, baseline))
            title = f"Origin calls {state}, {name}, against the baseline ({ours:,} and {theirs:,})"
            report.target(title, [ours / theirs] if theirs else [], Target(1.05, is_upper=True))


def recovery_cells(recoveries: Sequence[Counts]) -> list[str]:
    cells = []
    for counts in recoveries:
        first_call = "no call" if counts.first_call_seconds is None else f"{counts.first_call_seconds:.1f} s"
        cells.append(f"{counts.stale_share:.1%} ({first_call})")
    return [*cells, f"{mean(counts.stale_share for counts in recoveries):.1%}"]
