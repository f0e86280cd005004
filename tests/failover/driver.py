"""The contract between the matrix and a client under test.

A driver is a process that uses one long-lived client, set up as the manual shows. Until it is killed, it repeats:

1. Write a new key, which starts with `Target.prefix`. Neither the key nor the value contains white space.
2. If the write was acknowledged, print `ack KEY VALUE` and flush. If the client returned an error, print `error TEXT`.
3. Sleep for 50 ms.

The matrix reads every acknowledged key back after the fault. A driver that exits fails its cell. Its standard error
is shown if the cell fails.

The driver of a library takes the prefix and the endpoints as its arguments. With one endpoint, it turns off discovery
and following the leader. It also obeys these environment variables, each of which may be unset:

- `DRIVER_REGION`: the client's `region` option. All other options keep their defaults.
- `DRIVER_VALUE_BYTES`: pad each written value with trailing dots to this length. `ack` shows it without the dots.
- `DRIVER_READ_KEY`: get this key in step 1, instead of writing. Print `read LENGTH REGION`, with the value's length in
  bytes (0 for a miss) and the `replica.region` of the response, or print `error TEXT`.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
DRIVERS = Path(__file__).resolve().parent / "drivers"
#: Where `.ci/install` installs tools.
TARGET_DIR = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/holdfast-target").resolve()


@dataclass(frozen=True)
class Target:
    """What a driver connects to. Each address is `IP:PORT`."""

    #: `direct`, where the lists name all nodes, or another of `routes.ROUTES`, where they hold one address.
    route: str
    #: The first node of a direct route is the leader, unless the fault hits a region.
    grpc: Sequence[str]
    redis: Sequence[str]
    prefix: str
    #: The directory of `holdfastd`.
    binaries: Path
    #: The `DRIVER_` variables.
    environment: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Client:
    """A row of the matrix."""

    name: str
    command: Callable[[Target], Sequence[str | Path]]
    #: The routes on which it runs through the faults of `node_loss.py`, `region_loss.py` and `slow_link.py`.
    routes: Sequence[str] = ("direct", "service")
    region_routes: Sequence[str] = ()
    slow_link_routes: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    #: By route, the top-level sections that the nodes' configuration needs. All clients of a route share the nodes.
    node_config: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    #: By route and fault, why the library cannot pass. Such a cell still runs, and fails only if it loses a write.
    impossible: Mapping[tuple[str, str], str] = field(default_factory=dict)


@dataclass(frozen=True)
class Read:
    at: float
    length: int
    region: str


class Driver:
    """A running driver and what it has printed."""

    def __init__(self, client: Client, target: Target, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.client = client
        self.log = directory / f"{target.prefix.strip('/')}.log"
        self.written: dict[str, str] = {}
        self.reads: list[Read] = []
        self.success_times: list[float] = []
        self.errors: list[str] = []
        #: Whether the driver had exited when it was stopped.
        self.has_crashed = False
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                client.command(target),
                env={**os.environ, **client.environment, **target.environment},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                errors="replace",
                start_new_session=True,
            )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        cleanup.callback(self.stop)

    def has_exited(self) -> bool:
        return not self._reader.is_alive()

    def stop(self) -> None:
        if self.process.returncode is None:
            self.has_crashed = self.has_exited()
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self._reader.join()

    def longest_pause(self, start: float, end: float) -> float:
        times = [start, *(at for at in self.success_times if start < at < end), end]
        return max(later - earlier for earlier, later in zip(times, times[1:], strict=False))

    def _read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            if line.startswith("ack "):
                _, key, value = line.split()
                self.written[key] = value
                self.success_times.append(time.monotonic())
            elif line.startswith("read "):
                _, length, region = line.split()
                self.reads.append(Read(time.monotonic(), int(length), region))
                self.success_times.append(time.monotonic())
            else:
                self.errors.append(line.strip())
