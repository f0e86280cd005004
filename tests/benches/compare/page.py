"""The results page: a head, and a block for each part with figures. A run replaces the parts that succeeded."""

import os
import platform
import re
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness.report import table, without_empty_columns
from harness.valkey import has_valkey, resp_program

from .comparison import Comparison, Figures
from .settings import PLAIN, VALUE_BYTES, Settings

VERSION_SECONDS_MAX = 10
PEERS = {"etcd": "--version", "nginx": "-v", "varnishd": "-V", "hitch": "-V", "wrk": "-v"}


@dataclass(frozen=True)
class Start:
    """A part that has begun, with the numbers of sections and errors that the report had by then."""

    part: str
    settings: Settings
    figures: Figures
    sections: int
    errors: int


@dataclass
class Recorder:
    """Remembers which part added what to a report."""

    report: Comparison
    _starts: list[Start] = field(default_factory=list)

    def begin(self, part: str, settings: Settings) -> None:
        report = self.report
        report.figures = {}
        self._starts.append(Start(part, settings, report.figures, len(report.sections), len(report.errors)))

    def blocks(self) -> dict[str, str]:
        """Returns the text of each part that had no error. It is empty if the part published no figures."""
        errors = [start.errors for start in self._starts] + [len(self.report.errors)]
        ends = zip(self._starts, errors[1:], strict=True)
        return {start.part: self._block(start) if start.figures else "" for start, end in ends if start.errors == end}

    def _block(self, start: Start) -> str:
        """Returns the heading and introduction of the part's first section, followed by its figures."""
        introduction = self.report.sections[start.sections].partition("\n\n| ")[0]
        columns = list(dict.fromkeys(column for cells in start.figures.values() for column in cells))
        rows = [[row, *(cells.get(column, "") for column in columns)] for row, cells in start.figures.items()]
        figures = table(*without_empty_columns(["Measurement", *columns], rows))
        return f"{introduction}\n\n{figures}\n{provenance(start.settings)}"


def merge(page: str, new_head: str, blocks: Mapping[str, str], order: Sequence[str]) -> str:
    """Returns the page with another head and these blocks. It keeps the blocks of other parts."""
    _, *pieces = re.split(r"(?m)^<!-- part: (\S+) -->\n", page)
    merged = dict(zip(pieces[::2], pieces[1::2], strict=True)) | dict(blocks)
    parts = filter(merged.get, order)
    return new_head + "".join(f"\n<!-- part: {part} -->\n{merged[part].strip()}\n" for part in parts)


def head(settings: Settings, before: str = "") -> str:
    """Keeps the programs that the page `before` lists and this run lacks, since its other parts may have used them."""
    suffixes = ("server", "benchmark") if settings.uses_valkey else ()
    commands = {path: "--version" for path in map(resp_program, suffixes)}
    commands |= {name: flag for name, flag in PEERS.items() if shutil.which(name)}
    versions = dict(re.findall(r"(?m)^\| (\S+) \| ([\d.]+) \|$", before.partition("<!-- part:")[0]))
    versions |= {Path(path).name: _version(path, flag) for path, flag in commands.items()}
    return (
        "# Benchmark results\n\n"
        "`make bench` writes this page, and prints more detail. [Benchmarks](../benchmarks.md) gives the method and\n"
        f"its limits. Values have {VALUE_BYTES} bytes, unless a row says otherwise. *{PLAIN}* is the build of "
        "`make install`.\n\n"
        f"{table(['Program', 'Version'], versions.items())}"
    )


def provenance(settings: Settings) -> str:
    """Names the command, the build and the machine."""
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    machine = f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else platform.machine()})"
    # make exports the variables of its command line.
    command = "make bench PGO=1" if os.environ.get("PGO") == "1" else "make bench"
    if "MAKELEVEL" not in os.environ:
        command = "python3 -m compare"
    has_redis = settings.uses_valkey and not has_valkey()
    fallback = "\n**Valkey was not installed, so this run used Redis and its load tool.**" if has_redis else ""
    return (
        f"Measured by `{command}` on {time.strftime('%Y-%m-%d')}, with Holdfast "
        f"{_version(settings.builds[0].server, '--version')} on {machine}.{fallback}\n"
    )


def _version(path: str, flag: str) -> str:
    # Some print to standard error, and wrk exits with 1.
    result = subprocess.run([path, flag], capture_output=True, text=True, timeout=VERSION_SECONDS_MAX)
    match = re.search(r"\d+\.\d+\.\d+", result.stdout + result.stderr)
    return match[0] if match else "unknown"
