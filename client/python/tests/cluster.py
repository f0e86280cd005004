"""A real cluster of three nodes in one process: the program that HOLDFASTD names."""

from __future__ import annotations

import os
import random
import shutil
import socket
import subprocess
import tempfile
import time
from pathlib import Path

import holdfast

_NODES = 3
#: Each node's clients, peers and admin; node i has them 10·i higher.
_PORTS = [10 * node + listener for node in range(_NODES) for listener in range(3)]
#: Of whoever waits, in seconds, on a machine that has much else to do.
PATIENCE = 30


class Cluster:
    def __init__(self, configuration: str = "", **client: object) -> None:
        """`client` is what a client of this configuration needs."""
        program = os.environ.get("HOLDFASTD")
        if not program:
            raise RuntimeError("HOLDFASTD is not set: the path of the holdfastd to test with")
        self._directory = tempfile.TemporaryDirectory()
        place = Path(self._directory.name)
        (place / "configuration.yaml").write_text(configuration)
        port = _free_ports()
        self.endpoints = [f"127.0.0.1:{port + 10 * node}" for node in range(_NODES)]
        self._log = place / "log"
        command = [program, "dev", "--nodes", str(_NODES), "--port", str(port)]
        if configuration:
            command += ["--config", str(place / "configuration.yaml")]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                _end_with_parent(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            self._wait(client)
        except BaseException:
            self.stop()
            raise

    def _wait(self, client: dict[str, object]) -> None:
        """Until every node answers with what was just written."""
        until = time.monotonic() + PATIENCE
        for endpoint in self.endpoints:
            with holdfast.Client(endpoint, follow_leader=False, **client) as node:
                while True:
                    try:
                        node.set("ready", endpoint)
                        break
                    except holdfast.Error as error:
                        if self._process.poll() is not None or time.monotonic() > until:
                            raise RuntimeError(f"no cluster: {error}\n{self._log.read_text()[-4000:]}") from None

    def stop(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(timeout=10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._directory.cleanup()


def _end_with_parent(command: list[str]) -> list[str]:
    """Makes the server stop if the tests are killed. `preexec_fn` would run gRPC's fork handlers, which can abort."""
    return ["setpriv", "--pdeathsig", "TERM", *command] if shutil.which("setpriv") else command


def _free_ports() -> int:
    """Where neither systems take ports for outgoing connections nor other tests of this project for their clusters."""
    for _ in range(100):
        first = random.randrange(8_000, 9_900)
        try:
            for port in _PORTS:
                with socket.socket() as listener:
                    listener.bind(("127.0.0.1", first + port))
        except OSError:
            continue
        return first
    raise RuntimeError("no free ports")


def until(what: str, holds: object) -> None:
    """Waits for a state, never for a time."""
    end = time.monotonic() + PATIENCE
    while not holds():  # type: ignore[operator]
        assert time.monotonic() < end, f"it never came to this: {what}"
        time.sleep(0.01)
