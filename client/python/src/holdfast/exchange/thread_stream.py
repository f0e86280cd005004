"""Streams that a thread reads, for callers in any thread or event loop.

The near cache uses them. Its invalidations and its proof then depend neither on the application's calls, nor on an
event loop that may be busy or gone.
"""

from __future__ import annotations

import abc
import threading
import time
import weakref
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from ..alarms import start_daemon
from ..near.clock import now
from ..v1 import cache_pb2 as v1
from .framing import End
from .sent import TRACKED, Sent
from .stream import Stream, StreamCall
from .wire import Wire

if TYPE_CHECKING:
    from .pool import Pool

#: How often a stream checks that its client still exists.
_CHECK_SECONDS = 1.0
_SYNC_TIMEOUT = 5.0
_FLUSH_POLL_SECONDS = 0.05


class ThreadStream(Stream):
    def __init__(self, pool: Pool, lane: int) -> None:
        tracking = pool.near.track() if pool.near and lane & TRACKED else None
        super().__init__(lane, pool.new_signal, pool.learn_leaders, tracking)
        self._pool = weakref.ref(pool)
        self._due_at = 0.0
        self._last_sync: Sent | None = None

    def start(self) -> bool:
        """Returns False if there is no thread for it."""
        if not start_daemon(self._run):
            self._finish(End("no thread could be started"))
        return self.is_open

    def send(self, field: str, request: Message, timeout: float) -> Sent | None:
        call = StreamCall(self, request)
        call.sent_at = now()
        return self._begin(call, field, timeout, self._unsent_bytes())

    @abc.abstractmethod
    def _unsent_bytes(self) -> int: ...

    @abc.abstractmethod
    def _read_to_end(self) -> End: ...

    @abc.abstractmethod
    def _release(self) -> None:
        """Frees the connection, which no thread waits for any more."""

    def _run(self) -> None:
        end = End("its reader failed")
        try:
            end = self._read_to_end()
        finally:
            self._finish(end)

    def _finish(self, end: End) -> None:
        self._end(end)
        self._release()

    def _maintain(self) -> float:
        """Does the periodic work if it is due. Returns the seconds until the next time."""
        if (left := self._due_at - time.monotonic()) > 0:
            return left
        interval, tracking = _CHECK_SECONDS, self._tracking
        if self._pool() is None:
            self.retire()
        elif tracking:
            interval = min(interval, tracking.sync_interval)
            if self._last_sync is None or self._last_sync.is_done:
                for request in tracking.sync_requests():
                    self._last_sync = self.send("sync", request, _SYNC_TIMEOUT)
        self._due_at = time.monotonic() + interval
        return interval

    def retire(self) -> None:
        # No caller waits for a sync, so an unanswered one would keep the stream from closing.
        for call in self._calls.copy().values():
            if isinstance(call.request, v1.SyncRequest):
                self._calls.pop(call.id, None)
        super().retire()


class SocketStream(ThreadStream):
    def __init__(self, pool: Pool, lane: int, wire: Wire) -> None:
        super().__init__(pool, lane)
        self._wire = wire
        #: TLS allows no concurrent use. Nothing waits while it is held.
        self._lock = threading.Lock()

    def is_receiving(self) -> bool:
        return self._wire.is_receiving

    def _unsent_bytes(self) -> int:
        return len(self._wire.unsent)

    def _write(self, message: bytes) -> None:
        wire = self._wire
        with self._lock:
            had_backlog = bool(wire.unsent)
            try:
                wire.write(message)
            except BaseException:
                # An unknown part of the frame has been sent.
                wire.interrupt()
                raise
        if wire.unsent and not had_backlog:
            start_daemon(self._flush)

    def _flush(self) -> None:
        """Waits for room in the socket, which the reader may not be doing yet and an event loop must not."""
        wire = self._wire
        while wire.unsent and not wire.end:
            wire.wait(_FLUSH_POLL_SECONDS)
            with self._lock:
                wire.flush()

    def _read_to_end(self) -> End:
        wire = self._wire
        while not wire.end:
            if wire.wait(self._maintain()):
                with self._lock:
                    wire.flush()
                    messages = wire.read()
                for message in messages:
                    self._receive(message)
        return wire.end

    def _close(self) -> None:
        with self._lock:
            self._wire.interrupt()

    def _release(self) -> None:
        with self._lock:
            self._wire.close()
