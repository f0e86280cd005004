"""What a run measures."""

import os
from dataclasses import dataclass
from pathlib import Path

from harness.holdfast import Build
from harness.units import MIB

from .trace import Trace

# Where the scripts of .ci install and build programs.
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/holdfast-target")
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
    # The built `applications/rust_client.rs`.
    rust_application: Path
    rounds: int
    seconds: int
    keys: int
    # The rows of `waves.rows`, `calls.rows` and `libraries.rows` to measure. If empty, each part runs its default rows.
    loads: tuple[str, ...]
    # Each of these narrows the part `libraries`, unless it is empty.
    languages: tuple[str, ...]
    callers: tuple[int, ...]
    tls: tuple[bool, ...]
    traces: tuple[Trace, ...]
    # Whether Valkey or its load tool takes part.
    uses_valkey: bool
