"""Result rows, which go to standard output, and progress messages, which go to standard error."""

import sys
from collections import Counter
from dataclasses import dataclass

HEADER = "| Workload | Result | Target | Met | Detail |\n|--|--|--|--|--|"


class BenchmarkError(Exception):
    """A workload could not finish."""


@dataclass(frozen=True)
class Result:
    workload: str
    measured: str
    target: str
    is_met: bool
    detail: str

    def row(self) -> str:
        cells = [self.workload, self.measured, self.target, "yes" if self.is_met else "**no**", self.detail]
        return "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"


def progress(message: str) -> None:
    print(f"  {message}", file=sys.stderr, flush=True)


def describe_errors(errors: Counter[str]) -> str:
    """Returns the number of errors, followed by the most frequent messages."""
    frequent = "; ".join(f"{count:,} x `{message}`" for message, count in errors.most_common(3))
    return f"{errors.total():,} ({frequent})" if errors else "0"
