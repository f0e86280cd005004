"""The results page: a head, and one block for each part. A run replaces the blocks of the parts that succeeded."""

import os
import platform
import re
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness.report import published, table
from harness.valkey import has_valkey, resp_program

from .comparison import Comparison
from .settings import PLAIN, VALUE_BYTES, Settings

VERSION_SECONDS_MAX = 10
PEERS = {"etcd": "--version", "nginx": "-v", "varnishd": "-V", "hitch": "-V", "wrk": "-v"}


@dataclass(frozen=True)
class Mark:
    """The numbers of results, sections and errors that a report had at some time."""

    results: int
    sections: int
    errors: int


@dataclass
class Recorder:
    """Remembers which part added what to a report."""

    report: Comparison
    _starts: list[tuple[str, Settings, Mark]] = field(default_factory=list)

    def begin(self, part: str, settings: Settings) -> None:
        self._starts.append((part, settings, self._mark()))

    def blocks(self) -> dict[str, str]:
        """Returns the text of each part that had no error. Its results precede its first table."""
        blocks, marks = {}, [mark for *_, mark in self._starts] + [self._mark()]
        for (part, settings, start), end in zip(self._starts, marks[1:], strict=True):
            if start.errors == end.errors:
                text = "\n".join(self.report.sections[start.sections : end.sections])
                if results := published(self.report.results[start.results : end.results]):
                    text = text.replace("\n\n| ", f"\n\n{self.report.summary(results)}\n| ", 1)
                blocks[part] = f"{text}\n{provenance(settings)}"
        return blocks

    def _mark(self) -> Mark:
        return Mark(len(self.report.results), len(self.report.sections), len(self.report.errors))


def merge(page: str, new_head: str, blocks: Mapping[str, str], order: Sequence[str]) -> str:
    """Returns the page with another head and these blocks. It keeps the blocks of other parts."""
    _, *pieces = re.split(r"(?m)^<!-- part: (\S+) -->\n", page)
    merged = dict(zip(pieces[::2], pieces[1::2], strict=True)) | dict(blocks)
    return new_head + "".join(f"\n<!-- part: {part} -->\n{merged[part].strip()}\n" for part in order if part in merged)


def head(settings: Settings, before: str = "") -> str:
    """Keeps the programs that the page `before` lists and this run lacks, since its other parts may have used them."""
    suffixes = ("server", "benchmark") if settings.uses_valkey else ()
    commands = {path: "--version" for path in map(resp_program, suffixes)}
    commands |= {name: flag for name, flag in PEERS.items() if shutil.which(name)}
    versions = dict(re.findall(r"(?m)^\| (\S+) \| ([\d.]+) \|$", before.partition("<!-- part:")[0]))
    versions |= {Path(path).name: _version(path, flag) for path, flag in commands.items()}
    return (
        "# Benchmark results\n\n"
        "[Benchmarks](../benchmarks.md) gives the method and its limits. All servers and load tools shared one\n"
        "machine, so compare ratios rather than absolute figures. Each part comes from one run, which its last line\n"
        f"names. Values have {VALUE_BYTES} bytes, unless a row says otherwise.\n\n"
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
    plain = " *Without PGO* is the build of `make install`." if settings.builds[-1].name == PLAIN else ""
    has_redis = settings.uses_valkey and not has_valkey()
    fallback = "\n**Valkey was not installed, so this run used Redis and its load tool.**" if has_redis else ""
    return (
        f"Measured by `{command}` on {time.strftime('%Y-%m-%d')}, with Holdfast "
        f"{_version(settings.builds[0].server, '--version')} on {machine}.{plain}{fallback}\n"
    )


def _version(path: str, flag: str) -> str:
    # Some print to standard error, and wrk exits with 1.
    result = subprocess.run([path, flag], capture_output=True, text=True, timeout=VERSION_SECONDS_MAX)
    match = re.search(r"\d+\.\d+\.\d+", result.stdout + result.stderr)
    return match[0] if match else "unknown"
