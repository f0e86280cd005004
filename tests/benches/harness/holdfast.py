"""Starts Holdfast clusters, and measures what their nodes use."""

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .process import START_SECONDS, Server, Service, free_ports, request, scratch, spawn
from .relay import delayed
from .report import BenchmarkError, progress

# Longer than a node must be caught up before it is given leadership.
BALANCED_SECONDS = 7
METRIC_SECONDS = 10
# A node has settled once it writes less than SETTLED_BYTES in SETTLED_SECONDS. Idle ticks stay far below that.
SETTLED_BYTES = 1_000_000
SETTLED_SECONDS = 5
SETTLE_SECONDS_MAX = 180
LISTENERS = ("peer", "client", "admin", "resp")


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

    def accepts(self, config: Mapping[str, object], directory: Path) -> bool:
        with scratch(directory) as root:
            path = root / "holdfastd.yaml"
            path.write_text(json.dumps(config))
            return subprocess.run([self.server, "check-config", path], capture_output=True).returncode == 0


@dataclass(frozen=True)
class Node(Server):
    """A running holdfastd."""

    data_dir: Path
    client_port: int
    admin_port: int
    resp_port: int
    proxy_port: int

    @property
    def name(self) -> str:
        return self.data_dir.name

    def freeze(self) -> None:
        """Sends SIGSTOP, and waits until all threads have stopped. They can run for a while after the signal."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def is_writable(self) -> bool:
        return request(self.admin_port, "GET", "/readyz/write")[0] == 200

    def metric(self, name: str, label: str = "") -> float:
        """Sums the series of `holdfast_<name>` whose labels contain `label`. Some appear only after the start."""
        deadline = time.monotonic() + METRIC_SECONDS
        while time.monotonic() < deadline:
            if samples := self.samples(name, label):
                return sum(samples)
            time.sleep(0.5)
        raise BenchmarkError(f"{self.log.stem} does not export holdfast_{name} {label}; use a newer holdfastd")

    def samples(self, name: str, label: str = "") -> list[float]:
        """Returns the series that `metric` sums, without waiting for one to appear."""
        self.check_running()
        text = request(self.admin_port, "GET", "/metrics")[1]
        series = re.findall(rf"(?m)^holdfast_{name}(\{{.*\}})? (\S+)$", text)
        return [float(sample) for labels, sample in series if label in labels]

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


@dataclass(frozen=True)
class Holdfast(Service):
    """`leader` is the node that led the most shards at the start, and `port` is its Redis port."""

    servers: Sequence[Node]
    leader: Node
    build: Build


def under_test(name: str = "holdfastd") -> str:
    """Returns the path of a program in the directory that HOLDFAST_BIN names."""
    assert os.environ.get("HOLDFAST_BIN"), "set HOLDFAST_BIN to the directory that holds holdfast and holdfastd"
    return str(Path(os.environ["HOLDFAST_BIN"], name))


def start_node(
    command: Sequence[str],
    data_dir: Path,
    ports: Sequence[int],
    config: Mapping[str, Any],
    stack: ExitStack,
    host: str = "127.0.0.1",
) -> Node:
    """Runs a node until `stack` closes. `ports` are those of `LISTENERS`, and then that of a proxy."""
    _, client, admin, resp, proxy = ports
    sections = {
        **config,
        "node": {"name": data_dir.name, "data_dir": str(data_dir), **config.get("node", {})},
        "listen": {listener: f"{host}:{port}" for listener, port in zip(LISTENERS, ports, strict=False)},
    }
    if proxies := config.get("proxies"):
        sections["proxies"] = {name: it | {"listen": f"{host}:{proxy}"} for name, it in proxies.items()}
    # JSON is valid YAML.
    path, log = data_dir.with_suffix(".yaml"), data_dir.with_suffix(".log")
    path.write_text(json.dumps(sections, indent=2))
    server = stack.enter_context(spawn([*command, "--config", path], log, is_graceful=False))
    return Node(server.process, log, data_dir, client, admin, resp, proxy)


@contextmanager
def cluster(
    holdfastd: str,
    directory: Path,
    config: Mapping[str, object],
    *,
    nodes: int = 1,
    learners: int = 0,
    shards: int = 1,
    launcher: Sequence[str] = (),
    has_regions: bool = False,
    cluster_keys: Mapping[str, object] | None = None,
    round_trip_seconds: float = 0,
) -> Iterator[list[Node]]:
    """Yields the nodes of a new cluster once they accept writes. `launcher` precedes each node's command.

    `config` may have one proxy, which gets its `listen` here. With `has_regions`, each node's region is its name,
    which lets a client choose the node that it reads from. `cluster_keys` are added to the `cluster` section.
    `round_trip_seconds` is added between any two nodes. The last `learners` of the nodes do not vote.
    """
    with ExitStack() as stack:
        root = stack.enter_context(scratch(directory))
        ports = free_ports(6 * nodes)
        advertised = ports[5 * nodes :] if round_trip_seconds else ports[:nodes]
        peers = [f"127.0.0.1:{port}" for port in advertised]
        voters = nodes - learners
        started = []
        for number in range(nodes):
            name = f"node{number + 1}"
            role = {"role": "learner"} if number >= voters else {}
            sections = {
                "node": role | ({"region": name} if has_regions else {}),
                "cluster": {"expect": voters, "discover": peers[:voters], "shards": shards, **(cluster_keys or {})},
                "logging": {"requests": "off"},
                **config,
            }
            if round_trip_seconds:
                stack.enter_context(delayed(advertised[number], ports[number], round_trip_seconds))
                sections["advertise"] = {"peer": peers[number]}
            own_ports = ports[number : 5 * nodes : nodes]
            started.append(start_node([*launcher, holdfastd], root / name, own_ports, sections, stack))
        for node in started:
            node.wait_until_ready(node.is_writable)
        progress(f"started {nodes} node(s) with {shards} shard(s) in {root}")
        yield started


@contextmanager
def running(
    directory: Path,
    build: Build,
    config: Mapping[str, object],
    *,
    nodes: int = 3,
    learners: int = 0,
    shards: int = 1,
    launcher: Sequence[str] = (),
    has_regions: bool = False,
    cluster_keys: Mapping[str, object] | None = None,
    round_trip_seconds: float = 0,
) -> Iterator[Holdfast]:
    """Yields a new cluster once every shard has a leader. Options that `config` omits have their defaults."""
    config = {"logging": {}, **config}
    with cluster(
        build.server,
        directory,
        config,
        nodes=nodes,
        learners=learners,
        shards=shards,
        launcher=launcher,
        has_regions=has_regions,
        cluster_keys=cluster_keys,
        round_trip_seconds=round_trip_seconds,
    ) as started:
        led = _wait_for_leaders(started, shards)
        leader = started[led.index(max(led))]
        yield Holdfast(build.name, started, leader.resp_port, leader, build)


def _wait_for_leaders(nodes: Sequence[Node], shards: int) -> list[float]:
    """Returns how many shards each node leads, once elections and balancing have ended."""
    deadline = time.monotonic() + START_SECONDS
    led: list[float] = []
    since = 0.0
    while (now := time.monotonic()) < deadline:
        previous, led = led, [node.metric("is_leader") for node in nodes]
        if led != previous:
            since = now
        is_balanced = max(led) - min(led) <= 1
        if sum(led) == shards and (is_balanced or now - since >= BALANCED_SECONDS):
            return led
        time.sleep(0.5)
    raise BenchmarkError(f"the leaders of {shards} shard(s) had not settled after {START_SECONDS} s: {led}")
