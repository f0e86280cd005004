"""What a run measures, and which programs it uses."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from capacity.report import BenchmarkError

HOLDFAST = "Holdfast"
BASELINE = "Baseline"
RELEASE = "d655ef6"
VALUE_BYTES = 256
TTL_SECONDS = 3600


@dataclass(frozen=True)
class Build:
    """A directory that holds `holdfast` and `holdfastd`."""

    name: str
    directory: Path

    @property
    def cli(self) -> str:
        return str(self.directory / "holdfast")

    @property
    def server(self) -> str:
        return str(self.directory / "holdfastd")


@dataclass(frozen=True)
class Settings:
    # The build under test, followed by the baseline if there is one.
    builds: list[Build]
    # The reference for revalidations.
    release: Build | None
    # Whether third-party servers are measured too.
    has_peers: bool
    directory: Path
    rounds: int
    seconds: int
    keys: int


def program(name: str) -> str:
    """Returns the path of a program that must be installed."""
    if path := shutil.which(name):
        return path
    raise BenchmarkError(f"{name} is not on the PATH; run `make bench`, which installs it")


def resp_program(suffix: str) -> str:
    """Returns Valkey's `server` or `benchmark`, or Redis's if Valkey is not installed."""
    return program(f"valkey-{suffix}" if has_valkey() else f"redis-{suffix}")


def has_valkey() -> bool:
    return all(shutil.which(name) for name in ("valkey-server", "valkey-benchmark"))
