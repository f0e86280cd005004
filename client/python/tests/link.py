"""A way to a node that can be cut, and that can fall silent."""

from __future__ import annotations

import contextlib
import socket
import threading


class Link:
    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._target = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._ends: list[socket.socket] = []
        self._passes = threading.Event()
        self._passes.set()
        self.accepted = threading.Event()
        #: Set once data from the node has passed.
        self.responded = threading.Event()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """All connections are lost, and there is nothing to connect to any more."""
        # Wakes who waits for a connection; a close alone would not.
        for end in (self._listener, *self._ends):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def freeze(self) -> None:
        """Connections stand, and nothing comes through."""
        self._passes.clear()

    def thaw(self) -> None:
        self._passes.set()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                far = socket.create_connection(self._target)
                self._ends += [near, far]
                self.accepted.set()
                for direction in ((near, far, False), (far, near, True)):
                    threading.Thread(target=self._pass_on, args=direction, daemon=True).start()

    def _pass_on(self, one: socket.socket, other: socket.socket, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            while data := one.recv(65536):
                self._passes.wait()
                other.sendall(data)
                if is_response:
                    self.responded.set()
            other.shutdown(socket.SHUT_WR)
