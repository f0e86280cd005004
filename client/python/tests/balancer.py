"""One address for several nodes, like a Kubernetes Service."""

from __future__ import annotations

import contextlib
import itertools
import socket
import threading

from link import Link


class Balancer(Link):
    """Gives each new connection to the next node."""

    def __init__(self, *addresses: str) -> None:
        self._addresses = itertools.cycle(addresses)
        self.connections = 0
        super().__init__(addresses[0])

    def __enter__(self) -> Balancer:
        return self

    def __exit__(self, *_: object) -> None:
        self.cut()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                host, _, port = next(self._addresses).rpartition(":")
                far = socket.create_connection((host, int(port)))
                self._ends += [near, far]
                self.connections += 1
                for direction in ((near, far, False), (far, near, True)):
                    threading.Thread(target=self._pass_on, args=direction, daemon=True).start()
