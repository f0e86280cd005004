"""What a run measures."""

from dataclasses import dataclass
from pathlib import Path

from harness.holdfast import Build

HOLDFAST = "Holdfast"
BASELINE = "Baseline"
RELEASE = "Earlier release"
VALUE_BYTES = 256
TTL_SECONDS = 3600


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
