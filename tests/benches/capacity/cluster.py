"""Starts servers on loopback, and measures what their processes use."""

import argparse
import http.client
import json
import os
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from .report import BenchmarkError, progress

START_SECONDS = 60
METRIC_SECONDS = 10
# A node has settled once it writes less than SETTLED_BYTES in SETTLED_SECONDS. Idle ticks stay far below that.
SETTLED_BYTES = 1_000_000
SETTLED_SECONDS = 5
SETTLE_SECONDS_MAX = 180


@dataclass(frozen=True)
class Server:
    """A running process whose output goes to `log`."""

    process: subprocess.Popen[bytes]
    log: Path

    def check_running(self) -> None:
        code = self.process.poll()
        if code is not None:
            cause = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            raise BenchmarkError(f"{self.log.stem} {cause}: {self._log_tail()}")

    def wait_until_ready(self, is_ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            self.check_running()
            with suppress(OSError):
                if is_ready():
                    return
            time.sleep(0.1)
        raise BenchmarkError(f"{self.log.stem} was not ready after {START_SECONDS} s: {self._log_tail()}")

    def _log_tail(self) -> str:
        return self.log.read_text(errors="replace")[-300:]


@dataclass(frozen=True)
class Node(Server):
    """A running holdfastd."""

    data_dir: Path
    client_port: int
    admin_port: int
    resp_port: int

    def is_writable(self) -> bool:
        return request(self.admin_port, "GET", "/readyz/write")[0] == 200

    def metric(self, name: str, label: str = "") -> float:
        """Sums the series of `holdfast_<name>` whose labels contain `label`. Some appear only after the start."""
        deadline = time.monotonic() + METRIC_SECONDS
        while time.monotonic() < deadline:
            self.check_running()
            text = request(self.admin_port, "GET", "/metrics")[1]
            series = re.findall(rf"(?m)^holdfast_{name}(\{{.*\}})? (\S+)$", text)
            if samples := [float(sample) for labels, sample in series if label in labels]:
                return sum(samples)
            time.sleep(0.5)
        raise BenchmarkError(f"{self.log.stem} does not export holdfast_{name} {label}; use a newer holdfastd")

    def memory_bytes(self, field: str) -> int:
        """Returns a field of /proc/PID/status, such as VmRSS."""
        return self._proc_field("status", field) * 1024

    def io_bytes(self, field: str) -> int:
        """Returns a field of /proc/PID/io, such as rchar."""
        return self._proc_field("io", field)

    def disk_bytes(self, subdirectory: str = "") -> int:
        """Returns the allocated size of the files, without the ballast. Hard links count once."""
        blocks = {}
        for directory, _, names in os.walk(self.data_dir / subdirectory):
            for name in set(names) - {"ballast"}:
                with suppress(FileNotFoundError):
                    status = os.stat(os.path.join(directory, name))
                    blocks[status.st_ino] = status.st_blocks
        return sum(blocks.values()) * 512

    def settle(self) -> None:
        """Waits for flushes and compactions to end."""
        for _ in range(SETTLE_SECONDS_MAX // SETTLED_SECONDS):
            before = self.io_bytes("wchar")
            time.sleep(SETTLED_SECONDS)
            if self.io_bytes("wchar") - before < SETTLED_BYTES:
                return
        raise BenchmarkError(f"{self.log.stem} was still writing {SETTLE_SECONDS_MAX} s after the last request")

    def _proc_field(self, file: str, field: str) -> int:
        self.check_running()
        match = re.search(rf"(?m)^{field}:\s+(\d+)", Path(f"/proc/{self.process.pid}/{file}").read_text())
        if not match:
            raise BenchmarkError(f"/proc/{self.process.pid}/{file} of {self.log.stem} has no {field}")
        return int(match[1])


@contextmanager
def cluster(
    options: argparse.Namespace,
    config: Mapping[str, object],
    *,
    nodes: int = 1,
    shards: int = 1,
    launcher: Sequence[str] = (),
) -> Iterator[list[Node]]:
    """Yields the nodes of a new cluster once they accept writes. `launcher` precedes each node's command."""
    with ExitStack() as stack:
        root = stack.enter_context(scratch_directory(options))
        ports = iter(free_ports(4 * nodes))
        peers = [f"127.0.0.1:{next(ports)}" for _ in range(nodes)]
        started = []
        for number, peer in enumerate(peers, 1):
            name = f"node{number}"
            own = {listener: next(ports) for listener in ("client", "admin", "resp")}
            sections = {
                "node": {"name": name, "data_dir": str(root / name)},
                "listen": {"peer": peer} | {listener: f"127.0.0.1:{port}" for listener, port in own.items()},
                "cluster": {"expect": nodes, "discover": peers, "shards": shards},
                "logging": {"requests": "off"},
                **config,
            }
            # JSON is valid YAML.
            path, log = root / f"{name}.yaml", root / f"{name}.log"
            path.write_text(json.dumps(sections, indent=2))
            process = stack.enter_context(spawn([*launcher, options.holdfastd, "--config", str(path)], log))
            started.append(Node(process, log, root / name, own["client"], own["admin"], own["resp"]))
        for node in started:
            node.wait_until_ready(node.is_writable)
        progress(f"started {nodes} node(s) with {shards} shard(s) in {root}")
        yield started


@contextmanager
def scratch_directory(options: argparse.Namespace) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="holdfast-capacity-", dir=options.directory) as path:
        yield Path(path).resolve()


@contextmanager
def spawn(command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    # These variables would override the configuration file, or send traces off the machine.
    environment = {name: text for name, text in os.environ.items() if not name.startswith(("HOLDFAST__", "OTEL_"))}
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


def request(port: int, method: str, path: str) -> tuple[int, str]:
    """Returns the status and body of an HTTP response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except http.client.HTTPException as error:
        raise ConnectionError(f"{method} {path} failed: {error!r}") from error
    finally:
        connection.close()
