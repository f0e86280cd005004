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

    def cells(self) -> dict[str, str]:
        return {
            "Measurement": self.title,
            "Result": self.measured,
            "Target": self.target,
            "Met": {True: "yes", False: "**no**", None: ""}[self.is_met],
            "Detail": self.detail,
            "Baseline": self.baseline,
        }


@dataclass
class Report:
    """The summary, followed by the sections and the errors."""

    introduction: str = ""
    results: list[Result] = field(default_factory=list)
    sections: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def section(self, title: str, introduction: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        self.sections.append(section(title, introduction, header, rows))

    def abandon(self, error: str) -> None:
        """Records why a part has no valid result."""
        progress(error)
        self.errors.append(error)

    def markdown(self, *, with_targets: bool = True) -> str:
        sections, hidden = list(self.sections), () if with_targets else ("Target", "Met")
        if rows := [result.cells() for result in self.results if with_targets or result.measured != NOT_MEASURED]:
            header = [name for name in rows[0] if name not in hidden and any(row[name] for row in rows)]
            summary = ([row[name] for name in header] for row in rows)
            sections.insert(0, section("Summary", self.introduction, header, summary))
        if self.errors:
            sections.append("## Errors\n\n" + "".join(f"- {' '.join(error.split())}\n" for error in self.errors))
        return "\n".join(sections)


def section(title: str, introduction: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n\n".join(filter(None, [f"## {title}", introduction, table(header, rows)]))


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in row) + " |" for row in rows]
    return "\n".join(["| " + " | ".join(header) + " |", "|--" * len(header) + "|", *lines, ""])


def progress(message: str) -> None:
    print(f"  {message}", file=sys.stderr, flush=True)


def describe_errors(errors: Counter[str]) -> str:
    """Returns the number of errors, followed by the most frequent messages."""
    frequent = "; ".join(f"{count:,} x `{message}`" for message, count in errors.most_common(3))
    return f"{errors.total():,} ({frequent})" if errors else "0"
