"""Adds medians and ratios to the report, and collects the figures of the results page."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from harness.report import NOT_MEASURED, Report, Result, section

from .rounds import Series, ratios
from .settings import HOLDFAST
from .waves.slices import Ratio

UNSTEADY = "unsteady"
# The cells of a table, by row and column.
Figures = dict[str, dict[str, str]]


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
        "A ratio is Holdfast's figure divided by the other side's. It is followed by two standard errors (±), or it\n"
        f"is the median of the rounds, followed by their range. A rate is *{UNSTEADY}* if its fastest round exceeds\n"
        "its slowest by more than half."
    )
    # The current part's table on the results page.
    figures: Figures = field(default_factory=dict)
    _changes: list[list[str]] = field(default_factory=list)
    _loads: list[list[str]] = field(default_factory=list)

    def publish(self, row: str, cells: Mapping[str, str]) -> None:
        """Adds cells to a row of the results page. Everything else in the report is only printed."""
        self.figures.setdefault(row, {}).update(cells)

    def cpu_ratios(
        self, title: str, ratios_to: Mapping[str, Sequence[Ratio]], target: Target | None, *, publishes: bool = True
    ) -> None:
        """Records each build's ratio to each reference. The target applies to the first reference."""
        for reference, (ours, *second) in ratios_to.items():
            is_met = target.is_met(ours.value) if target else None
            row, baseline = f"CPU: {title}, against {reference}", "".join(map(str, second))
            self.results.append(Result(row, str(ours), str(target or ""), is_met, baseline=baseline))
            target = None
            if title in self.figures:
                self.publish(title, {"Also against": f"{reference}: {ours}"})
            elif publishes:
                self.publish(title, {"Against": reference, "CPU": str(ours), self.baseline: baseline})

    def target(
        self, title: str, rounds: Sequence[float], target: Target | None, baseline: Sequence[float] = ()
    ) -> None:
        """Adds a row to the summary. A row without rounds was not measured."""
        is_met = target.is_met(median(rounds)) if target and rounds else None
        unit = target.unit if target else ""
        measured = spread(rounds, unit) or NOT_MEASURED
        self.results.append(Result(title, measured, str(target or ""), is_met, baseline=spread(baseline, unit)))

    def change(self, title: str, ours: Sequence[float], baseline: Sequence[float]) -> None:
        """Compares a cost of the two builds, if both were measured."""
        if found := ratios(ours, baseline):
            self._changes.append([title, "", spread(found)])

    def rate_target(self, title: str, pairs: Sequence[tuple[Series, Series]], target: Target | None) -> None:
        """Adds a ratio of two rates to the summary. `pairs` has those of Holdfast, and then of the second build."""
        cells = [_rate_ratio(*pair) for pair in pairs]
        rounds = ratios(*(series.steady_rates() for series in pairs[0]))
        is_met = target.is_met(median(rounds)) if target and rounds else None
        measured = cells[0] or NOT_MEASURED
        self.results.append(Result(f"Rate: {title}", measured, str(target or ""), is_met, baseline="".join(cells[1:])))

    def compare(
        self,
        title: str,
        results: Mapping[str, Series],
        peer: str | None,
        target: Target | None,
        cpu_target: Target | None = None,
    ) -> None:
        """Records the runs of one load, and the ratios of Holdfast's CPU and rate to the peer's and the baseline's."""
        for name, series in results.items():
            if series.error:
                self.errors.append(f"{title}, {name}: {series.error}")
            rate = ["failed" if series.error else UNSTEADY, ""]
            if rates := series.steady_rates():
                rate = [f"{median(rates):,.0f}", f"{min(rates):,.0f} to {max(rates):,.0f}"]
            figures = [_number(series.median("p99_ms"), ".2f"), _number(series.median("cpu_us"), ".1f")]
            self._loads.append([title, name, *rate, *figures])
        ours, baseline = results[HOLDFAST], results.get(self.baseline, Series())
        per_second = f"{median(rates):,.0f}" if (rates := ours.steady_rates()) else UNSTEADY
        self.publish(title, {"Per second": per_second, "p99 (ms)": _number(ours.median("p99_ms"), ".2f")})
        if peer and peer in results:
            theirs = results[peer]
            mine, before = (ratios(series.values("cpu_us"), theirs.values("cpu_us")) for series in (ours, baseline))
            self.target(f"CPU: {title}, against {peer}", mine, cpu_target, before)
            self.rate_target(f"{title}, against {peer}", [(ours, theirs), (baseline, theirs)], target)
            self.publish(title, {"Against": peer, "Rate": _rate_ratio(ours, theirs), "CPU": spread(mine)})
        if self.baseline in results:
            cpu = spread(ratios(ours.values("cpu_us"), baseline.values("cpu_us")))
            self._changes.append([title, _rate_ratio(ours, baseline), cpu])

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

    def markdown(self) -> str:
        text = super().markdown()
        if not self._changes:
            return text
        introduction = "Holdfast's figure divided by the second build's. A range that includes 1 is within the noise."
        changes = section("Against the second build", introduction, ["Load", "Rate", "CPU"], self._changes)
        return f"{text}\n{changes}"


def _rate_ratio(ours: Series, theirs: Series) -> str:
    if not ours.values("rate") or not theirs.values("rate"):
        return ""
    return spread(ratios(ours.steady_rates(), theirs.steady_rates())) or UNSTEADY


def spread(rounds: Sequence[float], unit: str = "") -> str:
    if not rounds:
        return ""
    span = f" ({min(rounds):.2f} to {max(rounds):.2f})" if len(rounds) > 1 else ""
    return f"{median(rounds):.2f}{unit}{span}"


def _number(number: float | None, spec: str) -> str:
    return "" if number is None else format(number, spec)
