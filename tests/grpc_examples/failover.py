"""Runs the built Go, Java and Node examples against three nodes, and kills each node while it leads.

Every write must be read back, and must reach the watch exactly once and in order. `.ci/test-examples` runs this file.
"""

from __future__ import annotations

import contextlib
import json
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

CONFIGS = Path(__file__).resolve().parents[2] / "deploy/grpc"
NODES = 3
WRITES_PER_STEP = 60
TIMEOUT_SECONDS = 90


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.01)


def free_ports(count: int) -> list[int]:
    """Returns ports below the range of outgoing connections, which could take a killed node's port."""
    for _ in range(100):
        ports = random.sample(range(20000, 32000), count)
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in ports:
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return ports
    raise AssertionError(f"found no {count} free ports")


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


class Cluster:
    def __init__(self, binaries: Path, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.binaries, self.directory, self.cleanup = binaries, directory, cleanup
        addresses = [f"127.0.0.1:{port}" for port in free_ports(3 * NODES)]
        clients, peers, admins = addresses[0::3], addresses[1::3], addresses[2::3]
        self.endpoints = ",".join(clients)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        for index in range(NODES):
            name = f"node-{index}"
            config = {
                "node": {"name": name, "data_dir": str(directory / name)},
                "listen": {"client": clients[index], "peer": peers[index], "admin": admins[index]},
                "cluster": {"expect": NODES, "discover": peers},
            }
            (directory / f"{name}.yaml").write_text(json.dumps(config))
            self.start(name)
        self.wait_until_healthy()

    def start(self, name: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            command = [str(self.binaries / "holdfastd"), "--config", str(self.directory / f"{name}.yaml")]
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log)
        self.cleanup.callback(kill, self.processes[name])

    def command_succeeds(self, *arguments: str) -> bool:
        command = [str(self.binaries / "holdfast"), "--endpoints", self.endpoints, "cluster", *arguments]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def wait_until_healthy(self) -> None:
        wait_until("the cluster is healthy", lambda: self.command_succeeds("health"))

    def make_leader(self, name: str) -> None:
        wait_until(f"{name} leads", lambda: self.command_succeeds("transfer-leader", name))


class Example:
    def __init__(self, language: str, command: list[str], directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.language = language
        self.output, self.log = directory / f"{language}.out", directory / f"{language}.log"
        with self.output.open("wb") as output, self.log.open("wb") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=log, bufsize=0)
        cleanup.callback(kill, self.process)
        self.expected: list[str] = []

    def send(self) -> None:
        assert self.process.stdin
        for _ in range(WRITES_PER_STEP):
            value = f"value-{len(self.expected) // 2}"
            self.process.stdin.write(f"{value}\n".encode())
            self.expected += [f"read {value}", f"watched example/{self.language}/{value}"]

    def has_printed(self, count: int) -> bool:
        assert self.process.poll() is None, f"the {self.language} example exited"
        return self.output.read_text().count("\n") >= count

    def wait(self) -> None:
        wait_until(f"the {self.language} example catches up", lambda: self.has_printed(len(self.expected)))

    def finish(self) -> None:
        assert self.process.stdin
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT_SECONDS) == 0, f"the {self.language} example failed"
        for printed, expected in zip(self.output.read_text().splitlines(), self.expected, strict=True):
            assert printed == expected, f"the {self.language} example printed {printed!r} instead of {expected!r}"


def step(examples: list[Example], during: Callable[[], None] = lambda: None) -> None:
    """Sends more input, calls `during` while the examples work on it, and waits for them."""
    for example in examples:
        example.send()
    first = examples[0]
    wait_until("writes are in flight", lambda: first.has_printed(len(first.expected) - 2 * WRITES_PER_STEP + 2))
    during()
    for example in examples:
        example.wait()


def run(binaries: Path, build: Path, directory: Path, cleanup: contextlib.ExitStack) -> None:
    cluster = Cluster(binaries, directory, cleanup)
    commands = {
        "go": [str(build / "go/example")],
        "java": ["java", "Example"],
        "node": ["node", str(build / "deploy/examples/node/example.mjs")],
    }

    def start(config: str) -> list[Example]:
        arguments = [str(CONFIGS / config), cluster.endpoints]
        return [Example(language, command + arguments, directory, cleanup) for language, command in commands.items()]

    # This config does not retry writes, so it runs without faults.
    examples = start("service-config.json")
    step(examples)
    for example in examples:
        example.finish()

    examples = start("service-config-retry-writes.json")
    step(examples)
    for name in list(cluster.processes):
        cluster.make_leader(name)
        step(examples, during=cluster.processes[name].kill)
        cluster.processes[name].wait()
        step(examples)
        cluster.start(name)
        cluster.wait_until_healthy()
        step(examples)
    for example in examples:
        example.finish()
        resumed = example.log.read_text().count("resuming the watch")
        assert resumed > 0, f"the watch of the {example.language} example never failed over"
        print(f"{example.language}: {len(example.expected) // 2} writes, {NODES} leader kills, {resumed} watch resumes")
    for example in examples:
        assert "does not merge" not in example.log.read_text(), f"the {example.language} example got no merged token"


def main() -> None:
    binaries, build = map(Path, sys.argv[1:])
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as cleanup:
        try:
            run(binaries, build, Path(directory), cleanup)
        except Exception:
            for log in sorted(Path(directory).glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
