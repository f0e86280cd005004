"""One upgraded connection, with or without TLS.

The socket never blocks, and waits are separate calls. That lets a thread, a greenlet or an event loop drive it.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import ssl
import time
import weakref

from ..deadline import Timer
from ..security import PROBE_TIMEOUT_MS, Wiring
from ..v1 import cache_pb2 as v1
from .framing import PREFIX, End, FrameReader, upgrade_headers, upgrade_request

#: The node may have closed a connection that was not used for this many seconds.
IDLE_SECONDS = 0.01
#: How long a connected peer may take to accept a stream.
HANDSHAKE_SECONDS = 2.0

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

_wires: weakref.WeakSet[Wire] = weakref.WeakSet()


class Wire:
    """Failures set `end`. After an exception, such as `KeyboardInterrupt`, its owner must close it."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._frames = FrameReader()
        connected.setblocking(False)
        self.descriptor = connected.fileno()
        #: The bytes for which the socket had no room.
        self.unsent = bytearray()
        self.end: End | None = None
        self.used_at = time.monotonic()
        #: The headers of the response to the upgrade.
        self.headers: dict[str, str] = {}
        _wires.add(self)

    @classmethod
    def open(cls, wiring: Wiring, address: str, context: ssl.SSLContext | None) -> Wire:
        """Connects, upgrades, and checks that messages pass both ways. Blocks, and raises `OSError`."""
        host, _, port = address.rpartition(":")
        host, opener = host.strip("[]"), os.getpid()
        server_name = wiring.tls and wiring.tls.server_name
        connected = socket.create_connection((host, int(port)), wiring.connect_timeout)
        try:
            if os.getpid() != opener:
                # A greenlet continues in a forked child.
                raise ConnectionError("the connection belongs to the parent process")
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with contextlib.suppress(AttributeError, OSError):
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, PROBE_TIMEOUT_MS)
            if context:
                name = server_name or host
                connected = context.wrap_socket(connected, server_hostname=name, do_handshake_on_connect=False)
            wire = cls(connected)
            wire._shake_hands(upgrade_request(server_name or address, wiring.metadata), Timer(HANDSHAKE_SECONDS))
        except BaseException:
            connected.close()
            raise
        return wire

    @property
    def is_receiving(self) -> bool:
        return bool(self._frames.partial_bytes)

    def write(self, message: bytes | bytearray) -> None:
        """Sends a serialized `ExchangeRequest`. What does not fit stays in `unsent`."""
        frame = PREFIX.pack(0, len(message)) + message
        count = 0 if self.unsent else self._send(frame)
        if count < len(frame):
            self.unsent += frame[count:]
            self.flush()

    def flush(self) -> None:
        while self.unsent and (count := self._send(self.unsent)):
            del self.unsent[:count]

    def read(self) -> list[v1.ExchangeResponse]:
        """Returns the next messages, or none if none has arrived whole."""
        frames = self._frames
        while not self.end:
            try:
                count = self._socket.recv_into(frames.space)
            except _WOULD_BLOCK:
                break
            except OSError as error:
                self.end = End(str(error))
                break
            messages = frames.take(count)
            if frames.end or not count:
                self.end = frames.end or End("the peer closed it")
            if messages:
                return messages
        return []

    def wait(self, seconds: float) -> bool:
        """Returns True once there is something to read, or room for `unsent`."""
        # Looked up each time, because gevent may replace it, and because its objects belong to one thread.
        if not hasattr(select, "poll"):
            watched = [self.descriptor]
            return any(select.select(watched, watched if self.unsent else [], [], seconds))
        poll = select.poll()
        poll.register(self.descriptor, select.POLLIN | select.POLLOUT if self.unsent else select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def interrupt(self) -> None:
        """Ends the connection and another thread's `wait`."""
        self.end = self.end or End("the client closed it")
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.end = self.end or End("the client closed it")
        self._socket.close()

    def __del__(self) -> None:
        self._socket.close()

    def _send(self, data: bytes | bytearray) -> int:
        if self.end:
            return 0
        try:
            return self._socket.send(data)
        except _WOULD_BLOCK:
            return 0
        except OSError:
            # The next read reports the failure, after the trailers if the node has sent them.
            return len(data)

    def _shake_hands(self, request: bytes, timer: Timer) -> None:
        def wait() -> None:
            if self.end or not self.wait(timer.left()) or not timer.left():
                raise ConnectionError(self.end.why if self.end else f"no response within {timer.total:g} s")
            self.flush()

        while secure := getattr(self._socket, "do_handshake", None):
            with contextlib.suppress(*_WOULD_BLOCK):
                secure()
                break
            wait()
        self.unsent += request
        response = b""
        while (headers := upgrade_headers(response)) is None:
            wait()
            with contextlib.suppress(*_WOULD_BLOCK):
                if not (received := self._socket.recv(16 << 10)):
                    raise ConnectionError("the peer closed the connection")
                response += received
        self.headers = headers
        self.write(b"")
        while not (messages := self.read()):
            wait()
        if not messages[0].version or any(message.closing for message in messages):
            raise ConnectionError("the node takes no calls on the stream")


def _disconnect_in_child() -> None:
    """Replaces the child's copy of each socket with an unconnected one.

    Greenlets and event loops that the child inherits may still use the descriptors, so closing them would not be safe.
    """
    inherited = [wire.descriptor for wire in _wires if wire._socket.fileno() >= 0]
    if inherited:
        with socket.socket() as unconnected:
            for descriptor in inherited:
                os.dup2(unconnected.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disconnect_in_child)
