"""Collects targets and tables, and formats them as Markdown."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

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
class Report:
    """The summary, followed by the sections of the parts."""

    errors: list[str] = field(default_factory=list)
    _summary: list[list[str]] = field(default_factory=list)
    _changes: list[list[str]] = field(default_factory=list)
    _sections: list[str] = field(default_factory=list)
    _loads: list[list[str]] = field(default_factory=list)

    def target(
        self, title: str, rounds: Sequence[float], target: Target | None, baseline: Sequence[float] = ()
    ) -> None:
        """Adds a row to the summary. A row without rounds was not measured."""
        verdict = "" if not target or not rounds else "yes" if target.is_met(median(rounds)) else "**no**"
        unit = target.unit if target else ""
        measured = _spread(rounds, unit) or "not measured"
        self._summary.append([title, measured, str(target or ""), verdict, _spread(baseline, unit)])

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

    def loads_section(self, title: str, introduction: str) -> None:
        """Adds a table of the loads that were compared since the previous one."""
        header = ["Load", "Server", "Per second", "Range", "p99 (ms)", "Server CPU (µs per operation)"]
        self.section(title, introduction, header, self._loads)
        self._loads = []

    def section(self, title: str, introduction: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        self._sections.append(_section(title, introduction, header, rows))

    def abandon(self, error: str) -> None:
        """Records why a part ended early, and keeps the loads that it had measured."""
        self.errors.append(error)
        if self._loads:
            self.loads_section("Unfinished part", "An error ended this part.")

    def markdown(self) -> str:
        sections = []
        if self._summary:
            header = ["Measurement", "Result", "Target", "Met", BASELINE]
            width = len(header) if any(row[-1] for row in self._summary) else -1
            introduction = "A result is the median of the rounds, followed by their range. A load's result is the "
            introduction += "ratio of\nHoldfast's rate to the other server's."
            sections.append(_section("Summary", introduction, header[:width], (row[:width] for row in self._summary)))
        if self._changes:
            introduction = "Holdfast's figure divided by the baseline's. A range that includes 1 is within the noise."
            sections.append(_section("Against the baseline", introduction, ["Load", "Rate", "CPU"], self._changes))
        sections += self._sections
        if self.errors:
            sections.append("## Errors\n\n" + "".join(f"- {' '.join(error.split())}\n" for error in self.errors))
        return "\n".join(sections)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in row) + " |" for row in rows]
    return "\n".join(["| " + " | ".join(header) + " |", "|--" * len(header) + "|", *lines, ""])


def _section(title: str, introduction: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return f"## {title}\n\n{introduction}\n\n{table(header, rows)}"


def _spread(rounds: Sequence[float], unit: str = "") -> str:
    if not rounds:
        return ""
    span = f" ({min(rounds):.2f} to {max(rounds):.2f})" if len(rounds) > 1 else ""
    return f"{median(rounds):.2f}{unit}{span}"


def _number(number: float | None, spec: str) -> str:
    return "" if number is None else format(number, spec)
