"""Remembers that one kind of request found the cluster unavailable, so that callers do not each wait to learn it."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Callable, TypeVar

from ..deadline import Timer
from ..error import Connect, Deadline, Error, Overloaded, Unavailable
from ..fork import LOCK

if TYPE_CHECKING:
    from ..lease import Leases

T = TypeVar("T")
#: Sends a request through the client, with a timeout in seconds.
Send = Callable[["Leases", float], Awaitable[T]]
#: Undoes a request whose response came too late for its caller.
Discard = Callable[[T], Awaitable[None]]

_log = logging.getLogger("holdfast")

#: After these errors, a caller does without the cluster.
OUT_OF_REACH = (Unavailable, Connect, Overloaded, Deadline)

#: A request that its caller gave up sooner says nothing about the cluster.
_SILENCE_SECONDS = 1.0
#: How long a caller waits for its request during an outage.
_PROBE_SECONDS = 0.1
_POLL_SECONDS = 0.002


class Outage:
    def __init__(self, pause: float = 0) -> None:
        """`pause` is the seconds from a failure to the next request."""
        self.is_on = False
        self._pause = pause
        #: Runs while a probe is in flight, and during the pause.
        self._busy = Timer(0)

    @property
    def is_busy(self) -> bool:
        """Whether the outage is on, and no further probe may start now."""
        return self.is_on and bool(self._busy.left())

    async def request(self, client: Leases, send: Send[T], timer: Timer, discard: Discard[T] | None = None) -> T | None:
        """Returns the response, or None if the caller must do without it."""
        timeout = client._shared.timeout
        if not self.is_on:
            return await self._send(client, send, min(timer.left(), timeout))
        with LOCK:
            busy = None if self._busy.left() else Timer(timeout)
            self._busy = busy or self._busy
        if busy:
            return await self._probe(client, send, discard, busy)
        # The outage may concern only some shards, but a request that needs discarding cannot be cut short.
        return None if discard else await self._send(client, send, min(timer.left(), _PROBE_SECONDS))

    def note(self, error: BaseException, timer: Timer) -> bool:
        """Records how a request with this timer failed. Returns True if its caller must do without the cluster."""
        if isinstance(error, OUT_OF_REACH):
            _log.warning("the cluster is unreachable: %s", error)
            if timer.total >= _SILENCE_SECONDS:
                # A working cluster can be busy, or behind one session.
                self._record(not isinstance(error, Overloaded) and error.reason != "BEHIND")
            return True
        if isinstance(error, Error):
            self._record(False)
        elif time.monotonic() - timer.began_at >= _SILENCE_SECONDS:
            self._record(True)
        return False

    async def _send(self, client: Leases, send: Send[T], timeout: float) -> T | None:
        timer = Timer(timeout)
        try:
            response = await send(client, timeout)
        except BaseException as error:
            if self.note(error, timer):
                return None
            raise
        self._record(False)
        return response

    def _record(self, has_failed: bool) -> None:
        if has_failed and self._busy.left() < self._pause:
            self._busy = Timer(self._pause)
        self.is_on = has_failed

    async def _probe(self, client: Leases, send: Send[T], discard: Discard[T] | None, busy: Timer) -> T | None:
        """Sends the request in the background, where it can outlast its caller's wait."""
        shared = client._shared
        # The first item counts: the request's result, or the None of a caller that has left.
        results: list[T | Exception | None] = []

        async def probe(blocking: Leases) -> None:
            response = None
            try:
                response = await self._send(blocking, send, shared.timeout)
            except Exception as error:
                results.append(error)
            busy.expire()
            if self.is_on:
                self._record(True)
            results.append(response)
            if response and discard and results[0] is not response:
                await discard(response)

        shared.sidecar.later(0, client, probe)
        try:
            patience = Timer(_PROBE_SECONDS)
            while not results and patience.left():
                await shared.waiting.sleep(_POLL_SECONDS)
        finally:
            results.append(None)
        if isinstance(result := results[0], Exception):
            raise result
        return result
