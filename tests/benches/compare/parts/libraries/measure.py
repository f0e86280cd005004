"""An application's CPU and latency through Holdfast's libraries and the Redis libraries, in alternating slices."""

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import product
from statistics import mean, median, quantiles

from harness.report import BenchmarkError, Result, progress
from harness.valkey import has_valkey

from ...comparison import Comparison, Target
from ...settings import HOLDFAST, Settings
from ...waves.slices import Slice, alternate, ratio
from . import application
from .application import Application, Load
from .rows import CALLERS, LANGUAGES, LOCAL_HIT_TARGET, OWN_GET_TARGET, ROWS, SMALL, Row
from .testbed import REDIS, Testbed

SLICES_PER_ROUND = 3
#: A slice lasts this share of `--seconds`.
SLICE_SHARE = 0.02
#: V8 needs about this many calls to compile a library's path. Until then, a call costs several times as much.
NODE_WARM_UP_CALLS = 10_000
HEADER = ["Load", "Language", "Side", "CPU (µs)", "p50 (µs)", "p99 (µs)"]


class Side(Enum):
    OURS = HOLDFAST
    RIVAL = "the Redis library"
    OWN_GET = "Holdfast's Get"
    LOCAL_HIT = "the Redis library's local hit"


@dataclass
class Applications:
    """The processes of one language. Each starts when it is first needed."""

    language: str
    command: list[str]
    testbed: Testbed
    stack: ExitStack
    _started: dict[str, Application] = field(default_factory=dict)
    _compiled: set[tuple[Application, str]] = field(default_factory=set)

    def sides(self, row: Row, callers: int) -> dict[Side, tuple[Application, Load]]:
        testbed, load = self.testbed, Load(row.op, row.keys, callers)
        ours = self._start("near" if row.is_near else "holdfast", testbed.holdfast | {"is_near": row.is_near})
        sides = {Side.OURS: (ours, load), Side.RIVAL: (self._start("rival", testbed.valkey), load)}
        if not row.is_near and row.op in ("load-hit", "decorator"):
            sides[Side.OWN_GET] = ours, replace(load, op="get")
        if row.is_near and row.op == "get":
            if self.language == "typescript":
                sides[Side.LOCAL_HIT] = self._start("tracking", testbed.valkey | {"is_near": True}), load
            elif self.language == "threads" and REDIS.exists():
                sides[Side.LOCAL_HIT] = self._start("tracking", testbed.redis | {"is_near": True}), load
        if self.language == "typescript":
            for started, its_load in sides.values():
                self._compile(started, its_load.op)
        return sides

    def _start(self, name: str, options: Mapping[str, object]) -> Application:
        if name not in self._started:
            log = self.testbed.directory / f"{self.language}-{name}.log"
            self._started[name] = self.stack.enter_context(application.running(self.command, options, log))
        return self._started[name]

    def _compile(self, started: Application, op: str) -> None:
        if (started, op) not in self._compiled:
            self._compiled.add((started, op))
            # A write must not replace the keys that are read, and a batch repeats its path for each key.
            keys = replace(SMALL, prefix="warm-up/") if op == "set" else SMALL
            calls = NODE_WARM_UP_CALLS // {"batch": 20, "load-miss": 4}.get(op, 1)
            started.run(Load(op, keys, max(CALLERS)), calls)


def run(settings: Settings, report: Comparison) -> None:
    commands = {language: application.command(language, settings) for language in settings.languages or LANGUAGES}
    rows = [row for name, row in ROWS.items() if not settings.loads or name in settings.loads]
    keys = list(dict.fromkeys([SMALL, *(row.keys for row in rows if not row.writes)]))
    table: list[list[str]] = []
    rivals: dict[str, None] = {}
    try:
        for is_secure in settings.tls or (False, True):
            with ExitStack() as servers:
                testbed = Testbed(settings, keys, servers, is_secure=is_secure)
                for language, command in commands.items():
                    with ExitStack() as processes:
                        applications = Applications(language, command, testbed, processes)
                        for row, callers in product(rows, settings.callers or CALLERS):
                            if language in row.languages:
                                case = Case(row, language, callers, is_secure)
                                results, libraries = _measure(case, applications, settings)
                                table += _record(case, results, report)
                                rivals |= dict.fromkeys(libraries)
    finally:
        report.section("Client libraries", _introduction([name for name in rivals if name != HOLDFAST]), HEADER, table)
    # The page keeps a load's rows together, whichever language first had them.
    titles = [row.title for row in rows]
    ordered = sorted(report.figures.items(), key=lambda it: ("TLS" in it[0], titles.index(it[0].split(",")[0])))
    report.figures.clear()
    report.figures.update(ordered)


@dataclass(frozen=True)
class Case:
    row: Row
    language: str
    callers: int
    is_secure: bool

    @property
    def title(self) -> str:
        callers = f", {self.callers} callers" if self.callers > 1 else ""
        return f"{self.row.title}{callers}{', TLS' if self.is_secure else ''}"

    def target(self, reference: Side) -> Target | None:
        against_rival = self.row.targets.get((self.language, self.callers), self.row.target)
        bound = {Side.OWN_GET: OWN_GET_TARGET, Side.LOCAL_HIT: LOCAL_HIT_TARGET}.get(reference, against_rival)
        return Target(bound, is_upper=True) if bound and not self.is_secure else None


def _measure(case: Case, applications: Applications, settings: Settings) -> tuple[dict[Side, list[Slice]], list[str]]:
    """Returns the slices of each side, and the names of their libraries."""
    try:
        sides = applications.sides(case.row, case.callers)
        seconds = settings.seconds * SLICE_SHARE
        runners = {side.name: started.slices(load, seconds) for side, (started, load) in sides.items()}
        results = alternate(runners, math.inf, settings.rounds * SLICES_PER_ROUND)
    except (BenchmarkError, OSError) as error:
        raise BenchmarkError(f"{case.title}, {LANGUAGES[case.language]}: {error}") from error
    return {side: results[side.name] for side in sides}, [started.library for started, _ in sides.values()]


def _record(case: Case, results: Mapping[Side, Sequence[Slice]], report: Comparison) -> list[list[str]]:
    """Adds the case to the summary and the page, and returns its lines of the table."""
    language = LANGUAGES[case.language]
    cpu = {side: mean(one.cpu_us for one in slices) for side, slices in results.items()}
    times = {side: [1e6 * seconds for one in slices for seconds in one.seconds] for side, slices in results.items()}
    references: list[Side] = [side for side in results if side is not Side.OURS]
    for side in references:
        found, target = ratio(results[Side.OURS], results[side]), case.target(side)
        latency = _number(median(times[Side.OURS]) / median(times[side]))
        title = f"CPU: {case.title}, {language}, against {side.value}"
        is_met = target.is_met(found.value) if target else None
        report.results.append(Result(title, str(found), str(target or ""), is_met, f"latency: {latency}"))
        digits = _decimals(found.value)
        cell = f"{found.value:.{digits}f} ± {found.error:.{digits}f}, {latency}"
        if side is Side.RIVAL:
            report.publish(case.title, {language: cell})
        elif not case.is_secure:
            report.publish(f"{case.title}, against {side.value}", {language: cell})

    progress(f"{case.title}, {language}: {'; '.join(f'{side.value} {_number(us)} µs' for side, us in cpu.items())}")
    lines = []
    for side, us in times.items():
        figures = [cpu[side], median(us), quantiles(us, n=100, method="inclusive")[-1]]
        lines.append([case.title, language, side.value, *map(_number, figures)])
    return lines


def _introduction(rivals: Sequence[str]) -> str:
    return (
        "Each cell has the application's CPU per call and then its median latency, as ratios to the language's Redis\n"
        f"library on {'Valkey' if has_valkey() else 'Redis'}. A row has one caller, unless it says otherwise. "
        "A near hit is compared with a remote GET.\n"
        "Only Holdfast's writes wait for the fsync of a quorum.\n\n"
        f"The Redis libraries are {', '.join(rivals)}."
    )


def _number(value: float) -> str:
    return f"{value:,.{_decimals(value)}f}"


def _decimals(value: float) -> int:
    return 0 if value >= 100 else 2 if value >= 0.1 else 3 if value >= 0.01 else 4
