"""A TCP relay that behaves like a Kubernetes Service with the readiness probe of docs/failover.md.

Each new connection goes to the next ready node, whether or not that node responds. The relay never closes a connection
because its node is not ready.
"""

from __future__ import annotations

import collections
import contextlib
import http.client
import socket
import threading
import time
from collections.abc import Callable, Sequence

from cluster import ADMIN_PORT

PERIOD_SECONDS, PROBE_TIMEOUT_SECONDS, FAILURE_THRESHOLD = 1, 1, 2


class Service:
    def __init__(self, ip: str, ports: Sequence[int], nodes: Sequence[str], cleanup: contextlib.ExitStack) -> None:
        #: While this is set, all connections go to the first node, so that the fault hits every client.
        self.is_pinned = True
        self._failures = dict.fromkeys(nodes, 0)
        self._turns: collections.Counter[int] = collections.Counter()
        self._stopped = threading.Event()
        cleanup.callback(self._stopped.set)
        for port in ports:
            listener = cleanup.enter_context(socket.create_server((ip, port)))
            # Closing alone would not wake the thread in `accept`.
            cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
            _spawn(self._accept, listener, port)
        for node in nodes:
            _spawn(self._probe, node)

    def _probe(self, node: str) -> None:
        due = time.monotonic()
        while not self._stopped.wait(due - time.monotonic()):
            due = time.monotonic() + PERIOD_SECONDS
            admin = http.client.HTTPConnection(node, ADMIN_PORT, timeout=PROBE_TIMEOUT_SECONDS)
            is_ready = False
            with contextlib.closing(admin), contextlib.suppress(OSError):
                admin.request("GET", "/readyz")
                is_ready = admin.getresponse().status == 200
            self._failures[node] = 0 if is_ready else self._failures[node] + 1

    def _accept(self, listener: socket.socket, port: int) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                ready = [node for node, failures in self._failures.items() if failures < FAILURE_THRESHOLD]
                if self.is_pinned:
                    ready = list(self._failures)[:1]
                if not ready:
                    client.close()
                    continue
                self._turns[port] += 1
                _spawn(_relay, client, (ready[self._turns[port] % len(ready)], port))


def _relay(client: socket.socket, address: tuple[str, int]) -> None:
    with client, contextlib.suppress(OSError), socket.create_connection(address) as node:
        responses = _spawn(_copy, node, client)
        _copy(client, node)
        responses.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            sink.sendall(data)
    for end in (source, sink):
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


def _spawn(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
