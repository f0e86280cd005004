"""Collects results and errors, and formats them as Markdown. Progress messages go to standard error."""

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

NOT_MEASURED = "not measured"


class BenchmarkError(Exception):
    """A measurement could not finish."""


@dataclass(frozen=True)
class Result:
    """A row of the summary. `is_met` is None if there is no target or no measurement."""

    title: str
    measured: str
    target: str
    is_met: bool | None
    detail: str = ""
    baseline: str = ""

    def cells(self) -> list[str]:
        is_met = {True: "yes", False: "**no**", None: ""}[self.is_met]
        return [self.title, self.measured, self.target, is_met, self.detail, self.baseline]


@dataclass
class Report:
    """The summary, followed by the sections and the errors."""

    introduction: str = ""
    # The name of the second build, if there is one.
    baseline: str = "Baseline"
    results: list[Result] = field(default_factory=list)
    sections: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def section(self, title: str, introduction: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        self.sections.append(section(title, introduction, header, rows))

    def abandon(self, error: str) -> None:
        """Records why a part has no valid result."""
        progress(error)
        self.errors.append(error)

    def summary(self, results: Sequence[Result]) -> str:
        header = ["Measurement", "Result", "Target", "Met", "Detail", self.baseline]
        return table(*without_empty_columns(header, [result.cells() for result in results]))

    def markdown(self) -> str:
        sections = list(self.sections)
        if results := self.results:
            sections.insert(0, "\n\n".join(filter(None, ["## Summary", self.introduction, self.summary(results)])))
        if self.errors:
            sections.append("## Errors\n\n" + "".join(f"- {' '.join(error.split())}\n" for error in self.errors))
        return "\n".join(sections)


def section(title: str, introduction: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n\n".join(filter(None, [f"## {title}", introduction, table(header, rows)]))


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in row) + " |" for row in rows]
    return "\n".join(["| " + " | ".join(header) + " |", "|--" * len(header) + "|", *lines, ""])


def without_empty_columns(header: Sequence[str], rows: Sequence[Sequence[str]]) -> tuple[list[str], list[list[str]]]:
    kept = [index for index in range(len(header)) if not rows or any(row[index] for row in rows)]
    return [header[index] for index in kept], [[row[index] for index in kept] for row in rows]


def progress(message: str) -> None:
    print(f"  {message}", file=sys.stderr, flush=True)


def describe_errors(errors: Counter[str]) -> str:
    """Returns the number of errors, followed by the most frequent messages."""
    frequent = "; ".join(f"{count:,} x `{message}`" for message, count in errors.most_common(3))
    return f"{errors.total():,} ({frequent})" if errors else "0"
