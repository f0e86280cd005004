"""What a run measures."""

from dataclasses import dataclass
from pathlib import Path

from harness.holdfast import Build
from harness.units import MIB

from .trace import Trace

HOLDFAST = "Holdfast"
BASELINE = "Baseline"
PLAIN = "Without PGO"
RELEASE = "Earlier release"
VALUE_BYTES = 256
TTL_SECONDS = 3600
# Gives a memory limit of 1 GiB, whose write buffers the default key set exceeds.
MEMORY_BYTES = 512 * MIB


@dataclass(frozen=True)
class Settings:
    # The build under test, followed by the baseline or the plain build if there is one.
    builds: list[Build]
    # The reference for revalidations.
    release: Build | None
    # Whether third-party servers are measured too.
    has_peers: bool
    directory: Path
    # The built `unary_client`.
    grpc_client: Path
    rounds: int
    seconds: int
    keys: int
    # The rows of `waves.rows` and `calls.rows` to measure. If empty, each part runs its default rows.
    loads: tuple[str, ...]
    traces: tuple[Trace, ...]
    # Whether Valkey or its load tool takes part.
    uses_valkey: bool
