"""An HTTP origin that counts its calls, and can be slow or down."""

import asyncio
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import TypeVar

OriginT = TypeVar("OriginT", bound="Origin")


class Origin:
    """Responds to every request with `body()` after the delay, with status 200 if `is_up` and otherwise 503.

    `headers()` returns whole lines to add. With `etag`, a request that names it gets 304. A POST does not count
    among the calls.
    """

    def __init__(
        self,
        body: Callable[[], bytes | memoryview],
        delay_seconds: float = 0,
        *,
        headers: Callable[[], bytes] = bytes,
        etag: bytes = b"",
    ) -> None:
        self._body, self._headers, self._etag = body, headers, etag
        self.delay_seconds = delay_seconds
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.calls = 0
        self.not_modified = 0
        self.first_call_at: float | None = None
        self.is_up = True

    async def start(self) -> asyncio.Server:
        """Serves on the running event loop, until the result is closed."""
        return await asyncio.start_server(self._serve, sock=self._listener, backlog=1024)

    @contextmanager
    def in_thread(self: OriginT) -> Iterator[OriginT]:
        stop = threading.Event()

        async def run() -> None:
            with closing(await self.start()):
                await asyncio.to_thread(stop.wait)

        threading.Thread(target=lambda: asyncio.run(run())).start()
        try:
            yield self
        finally:
            stop.set()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Connections are still open when the event loop ends and cancels their tasks.
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            # asyncio sets this only if the socket was created with an explicit protocol.
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
                body = await reader.readexactly(int(length[1])) if length else b""
                if not head.startswith(b"POST "):
                    self.calls += 1
                    self.first_call_at = self.first_call_at or time.monotonic()
                await asyncio.sleep(self.delay_seconds)
                writer.write(self.respond(head + body))
                await writer.drain()
                if b"HTTP/1.0\r\n" in head:
                    return

    def respond(self, request: bytes) -> bytes:
        """Returns the whole response to a request."""
        headers = self._headers() + (b"etag: %s\r\n" % self._etag if self._etag else b"")
        if self.is_up and self._etag and self._etag in request:
            self.not_modified += 1
            return b"HTTP/1.1 304 Not Modified\r\n%s\r\n" % headers
        status, body = b"200 OK" if self.is_up else b"503 Service Unavailable", self._body()
        return b"HTTP/1.1 %s\r\n%scontent-length: %d\r\n\r\n%s" % (status, headers, len(body), body)
