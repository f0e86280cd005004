"""A real cluster of three nodes in one process: the program that HOLDFASTD names."""

from __future__ import annotations

import contextlib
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
#: The first port of each block. Linux gives outgoing connections the ports from 32768 up.
_BLOCKS = range(10_000, 32_000, 100)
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
        self._block = reserve_block()
        port = self._block.getsockname()[1] + 1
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
        self._block.close()
        self._directory.cleanup()


def _end_with_parent(command: list[str]) -> list[str]:
    """Makes the server stop if the tests are killed. `preexec_fn` would run gRPC's fork handlers, which can abort."""
    return ["setpriv", "--pdeathsig", "TERM", *command] if shutil.which("setpriv") else command


def reserve_block() -> socket.socket:
    """Returns a listener that reserves the 99 ports after its own against other test processes, until it is closed.

    The harnesses of all languages follow this rule, with the same blocks.
    """
    start = random.SystemRandom().randrange(len(_BLOCKS))
    for first in (*_BLOCKS[start:], *_BLOCKS[:start]):
        try:
            listener = socket.create_server(("127.0.0.1", first))
        except OSError:
            continue
        # A server can outlive the process that owned its block.
        if all(map(_can_bind, range(first + 1, first + _BLOCKS.step))):
            return listener
        listener.close()
    raise RuntimeError(f"no block from port {_BLOCKS.start} to {_BLOCKS.stop - 1} is free; end other test runs")


def _can_bind(port: int) -> bool:
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("127.0.0.1", port))
        return True
    return False


def until(what: str, holds: object) -> None:
    """Waits for a state, never for a time."""
    end = time.monotonic() + PATIENCE
    while not holds():  # type: ignore[operator]
        assert time.monotonic() < end, f"it never came to this: {what}"
        time.sleep(0.01)
