"""Three nodes, each on its own host, and the faults that hit the first of them while it leads."""

from __future__ import annotations

import contextlib
import http.client
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

import network
from harness.holdfast import start_node

CLIENT_PORT, PEER_PORT, ADMIN_PORT, REDIS_PORT = 7400, 7401, 7402, 6379
TIMEOUT_SECONDS = 90


class Cluster:
    def __init__(self, binaries: Path, config: Mapping[str, Any], directory: Path, cleanup: contextlib.ExitStack):
        self.binaries = binaries
        self.hosts = network.create(3, cleanup)
        self.processes = []
        ports = [PEER_PORT, CLIENT_PORT, ADMIN_PORT, REDIS_PORT, 0]
        cluster = {"expect": len(self.hosts), "discover": self.addresses(PEER_PORT)}
        config = {**config, "cluster": cluster, "security": {"insecure": True}}
        for index, host in enumerate(self.hosts):
            command = [*host.enter, str(binaries / "holdfastd")]
            node = start_node(command, directory / f"node-{index}", ports, config, cleanup, host.ip)
            self.processes.append(node.process)
        wait_until("the cluster is healthy", lambda: self._command_succeeds("health"))
        self.make_first_node_leader()

    def addresses(self, port: int) -> list[str]:
        return [f"{host.ip}:{port}" for host in self.hosts]

    def make_first_node_leader(self) -> None:
        wait_until("node-0 leads", lambda: self._command_succeeds("transfer-leader", "node-0"))

    def missing(self, written: Mapping[str, str]) -> list[str]:
        """Returns the keys that the surviving nodes do not hold with the given value."""
        survivor = http.client.HTTPConnection(self.hosts[1].ip, CLIENT_PORT, timeout=TIMEOUT_SECONDS)

        def read(key: str) -> str | None:
            survivor.request("GET", f"/v1/kv/{quote(key)}", headers={"holdfast-consistency": "linearizable"})
            response = survivor.getresponse()
            body = response.read().decode()
            assert response.status in (200, 404), f"cannot read {key} back: {body}"
            return body if response.status == 200 else None

        with contextlib.closing(survivor):
            return [key for key, value in written.items() if read(key) != value]

    def _command_succeeds(self, *arguments: str) -> bool:
        assert all(process.poll() is None for process in self.processes), "a node exited"
        endpoints = ",".join(self.addresses(CLIENT_PORT))
        command = [str(self.binaries / "holdfast"), "--endpoints", endpoints, "cluster", *arguments]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0


FAULTS: dict[str, Callable[[Cluster], None]] = {
    "killed": lambda cluster: cluster.processes[0].kill(),
    # The kernel still accepts connections and acknowledges data.
    "frozen": lambda cluster: cluster.processes[0].send_signal(signal.SIGSTOP),
    "black-holed": lambda cluster: network.cut(cluster.hosts[0], [*cluster.hosts[1:], network.CLIENTS]),
    # Clients still reach the node.
    "isolated": lambda cluster: network.cut(cluster.hosts[0], cluster.hosts[1:]),
}


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)
