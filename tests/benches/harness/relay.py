"""A TCP relay on loopback that adds a round-trip time. Unlike netem, it needs no privileges."""

import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from threading import Thread


@contextmanager
def delayed(own_port: int, port: int, round_trip_seconds: float) -> Iterator[None]:
    """Relays from `own_port` to `port`. A connection lasts until either end closes it."""

    def accept() -> None:
        with suppress(OSError):
            while True:
                _start(_relay, listener.accept()[0], port, round_trip_seconds / 2)

    with socket.create_server(("127.0.0.1", own_port)) as listener:
        _start(accept)
        try:
            yield
        finally:
            # Closing alone would not end the `accept`.
            listener.shutdown(socket.SHUT_RDWR)


def _relay(client: socket.socket, port: int, delay_seconds: float) -> None:
    with client, suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
        replies = _start(_forward, server, client, delay_seconds)
        _forward(client, server, delay_seconds)
        replies.join()


def _forward(source: socket.socket, sink: socket.socket, delay_seconds: float) -> None:
    # Threads sleep more precisely than asyncio, whose timers are rounded up to a millisecond.
    chunks: SimpleQueue[tuple[float, bytes]] = SimpleQueue()

    def receive() -> None:
        with suppress(OSError):
            while chunk := source.recv(1 << 16):
                chunks.put((time.monotonic() + delay_seconds, chunk))
        chunks.put((0, b""))

    _start(receive)
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for due, chunk in iter(chunks.get, (0, b"")):
            time.sleep(max(0, due - time.monotonic()))
            sink.sendall(chunk)
        sink.shutdown(socket.SHUT_RDWR)


def _start(function: Callable[..., None], *arguments: object) -> Thread:
    thread = Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
