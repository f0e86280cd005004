"""Adds the medians and ratios of alternating rounds to the report."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from harness.report import NOT_MEASURED, Report, Result, section

from .rounds import Series, ratios
from .settings import BASELINE, HOLDFAST


@dataclass(frozen=True)
class Target:
    bound: float
    is_upper: bool = False
    unit: str = ""

    def __str__(self) -> str:
        return f"{'≤' if self.is_upper else '≥'} {self.bound}{self.unit}"

    def is_met(self, measured: float) -> bool:
        return measured <= self.bound if self.is_upper else measured >= self.bound


@dataclass
class Comparison(Report):
    introduction: str = (
        "A result is the median of the rounds, followed by their range. A load's result is the ratio of\n"
        "Holdfast's rate to the other server's, or of their CPU per operation where the row says so."
    )
    _changes: list[list[str]] = field(default_factory=list)
    _loads: list[list[str]] = field(default_factory=list)

    def target(
        self, title: str, rounds: Sequence[float], target: Target | None, baseline: Sequence[float] = ()
    ) -> None:
        """Adds a row to the summary. A row without rounds was not measured."""
        is_met = target.is_met(median(rounds)) if target and rounds else None
        unit = target.unit if target else ""
        measured = _spread(rounds, unit) or NOT_MEASURED
        self.results.append(Result(title, measured, str(target or ""), is_met, baseline=_spread(baseline, unit)))

    def change(self, title: str, ours: Sequence[float], baseline: Sequence[float]) -> None:
        """Compares a cost of the two builds, if both were measured."""
        if found := ratios(ours, baseline):
            self._changes.append([title, "", _spread(found)])

    def compare(self, title: str, results: Mapping[str, Series], peer: str | None, target: Target | None) -> None:
        """Records the runs of one load, and the ratios of Holdfast's rate to the peer's and the baseline's."""
        for name, series in results.items():
            if series.error:
                self.errors.append(f"{title}, {name}: {series.error}")
            rates = series.values("rate")
            span = f"{min(rates):,.0f} to {max(rates):,.0f}" if rates else "failed"
            figures = [_number(series.median("p99_ms"), ".2f"), _number(series.median("cpu_us"), ".1f")]
            self._loads.append([title, name, _number(series.median("rate"), ",.0f"), span, *figures])
        ours, baseline = results[HOLDFAST], results.get(BASELINE, Series())
        if peer and peer in results:
            theirs = results[peer].values("rate")
            mine, before = (ratios(series.values("rate"), theirs) for series in (ours, baseline))
            self.target(f"{title}, against {peer}", mine, target, before)
        if BASELINE in results:
            cells = (_spread(ratios(ours.values(name), baseline.values(name))) for name in ("rate", "cpu_us"))
            self._changes.append([title, *cells])

    def compare_cpu(self, title: str, results: Mapping[str, Series], peer: str, target: Target | None) -> None:
        """Records the ratio of each build's CPU per operation to the peer's."""
        theirs = results[peer].values("cpu_us")
        ours, before = (ratios(results.get(name, Series()).values("cpu_us"), theirs) for name in (HOLDFAST, BASELINE))
        self.target(f"CPU: {title}, against {peer}", ours, target, before)

    def loads_section(self, title: str, introduction: str) -> None:
        """Adds a table of the loads that were compared since the previous one."""
        header = ["Load", "Server", "Per second", "Range", "p99 (ms)", "Server CPU (µs per operation)"]
        self.section(title, introduction, header, self._loads)
        self._loads = []

    def abandon(self, error: str) -> None:
        """Also keeps the loads that the part had measured."""
        super().abandon(error)
        if self._loads:
            self.loads_section("Unfinished part", "An error ended this part.")

    def markdown(self, *, with_targets: bool = True) -> str:
        text = super().markdown(with_targets=with_targets)
        if not self._changes:
            return text
        introduction = "Holdfast's figure divided by the baseline's. A range that includes 1 is within the noise."
        changes = section("Against the baseline", introduction, ["Load", "Rate", "CPU"], self._changes)
        return f"{text}\n{changes}"


def _spread(rounds: Sequence[float], unit: str = "") -> str:
    if not rounds:
        return ""
    span = f" ({min(rounds):.2f} to {max(rounds):.2f})" if len(rounds) > 1 else ""
    return f"{median(rounds):.2f}{unit}{span}"


def _number(number: float | None, spec: str) -> str:
    return "" if number is None else format(number, spec)
