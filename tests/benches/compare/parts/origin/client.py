"""Reads and writes through one instance of a cache, over persistent connections. Callbacks cost less than tasks."""

import asyncio
import re
import time
from collections import deque
from collections.abc import Callable
from random import Random
from typing import cast
from weakref import WeakSet

from ...waves import api

READ_SECONDS_MAX = 6
# Varnish closes a connection that was idle for 5 s, which could coincide with a request.
IDLE_SECONDS_MAX = 3
RESPONSE = re.compile(rb"(?is)HTTP/1\.1 200.*?\ncontent-length: (\d+).*?\r\n\r\n([\d.]*)")

# Takes the value, or None if the request failed.
OnValue = Callable[[float | None], None]


class Client:
    """Gives each read the first connection that is idle or newly opened.

    It opens one connection at a time. Opening one for each read that is due after a stall would prolong the stall.
    With `is_api`, a read has the headers of an API's client.
    """

    def __init__(self, port: int, ttl_seconds: float, update_seconds: float, *, is_api: bool) -> None:
        self._is_api, self._random = is_api, Random(0)
        self._port, self._ttl_seconds, self._update_seconds = port, ttl_seconds, update_seconds
        self._waiting: deque[tuple[bytes, OnValue]] = deque()
        self._connections: WeakSet[_Connection] = WeakSet()
        # Each with the time since which it is idle.
        self._idle: list[tuple[_Connection, float]] = []
        self._connecting: asyncio.Task[None] | None = None

    def get(self, key: int, on_value: OnValue) -> None:
        url = b"/v1/kv/key/%d" % key
        bare = b"GET %s HTTP/1.1\r\nhost: cache\r\n\r\n" % url
        self._send(api.request(url, self._random) if self._is_api else bare, on_value)

    def post(self, key: int, on_value: OnValue) -> None:
        self._send(b"POST /v1/kv/key/%d HTTP/1.1\r\nhost: cache\r\ncontent-length: 0\r\n\r\n" % key, on_value)

    def disconnect(self) -> None:
        for connection in self._connections:
            connection.transport.close()

    def _send(self, request: bytes, on_value: OnValue) -> None:
        self._waiting.append((request, on_value))
        self._dispatch()

    def _dispatch(self) -> None:
        while self._waiting and self._idle:
            connection, since = self._idle.pop()
            if time.monotonic() - since < IDLE_SECONDS_MAX and not connection.transport.is_closing():
                connection.send(*self._waiting.popleft())
            else:
                connection.transport.close()
        if self._waiting and not self._connecting:
            self._connecting = asyncio.create_task(self._connect())

    async def _connect(self) -> None:
        connect = asyncio.get_running_loop().create_connection(lambda: _Connection(self._rest), "127.0.0.1", self._port)
        try:
            transport, connection = await asyncio.wait_for(connect, READ_SECONDS_MAX)
            if transport.is_closing():
                raise ConnectionResetError
        except (OSError, asyncio.TimeoutError):
            while self._waiting:
                _, on_value = self._waiting.popleft()
                on_value(None)
            return
        finally:
            self._connecting = None
        self._connections.add(connection)
        self._release(connection)

    def _rest(self, connection: "_Connection", created: float) -> None:
        # After a stale response, nginx serves nothing on that connection until its background update ends. Its
        # expiry is only accurate to a second.
        if time.monotonic() - created > self._ttl_seconds - 1:
            asyncio.get_running_loop().call_later(self._update_seconds, self._release, connection)
        else:
            self._release(connection)

    def _release(self, connection: "_Connection") -> None:
        self._idle.append((connection, time.monotonic()))
        self._dispatch()


class _Connection(asyncio.Protocol):
    """Has one request at a time, and calls `on_success` after each. Any failure closes it."""

    def __init__(self, on_success: Callable[["_Connection", float], None]) -> None:
        self._on_success, self._received = on_success, b""
        self._pending: tuple[OnValue, asyncio.TimerHandle] | None = None

    def send(self, request: bytes, on_value: OnValue) -> None:
        self._pending = on_value, asyncio.get_running_loop().call_later(READ_SECONDS_MAX, self.transport.abort)
        self.transport.write(request)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        response = RESPONSE.fullmatch(self._received)
        if response and len(response[2]) == int(response[1]) > 0:
            self._received, value = b"", float(response[2])
            self._complete(value)
            self._on_success(self, value)
        elif not response and b"\r\n\r\n" in self._received:
            self.transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._complete(None)

    def _complete(self, value: float | None) -> None:
        if self._pending:
            (on_value, timeout), self._pending = self._pending, None
            timeout.cancel()
            on_value(value)
