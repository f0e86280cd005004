"""A stream that the tasks of one event loop share. The loop reads it through callbacks, so it needs no task."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import time
import weakref
from typing import Callable

from google.protobuf.message import Message

from ..waiting import Signal
from .framing import End
from .sent import TICK_SECONDS, Sent, next_id
from .stream import MERGED_BYTES_MAX, Stream, StreamCall
from .wire import IDLE_SECONDS, Wire

_INTERRUPTED = End("the client was interrupted within a frame")


class LoopCall(StreamCall):
    #: Ends the brief wait.
    future: asyncio.Future[None]

    def wait_briefly(self, timeout: float) -> asyncio.Future[None]:
        """Waits for one or two ticks."""
        return self.future

    def wake(self) -> None:
        StreamCall.wake(self)
        if not self.future.done():
            self.future.set_result(None)


class LoopStream(Stream):
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        wire: Wire,
        lane: int,
        new_signal: Callable[[], Signal],
        learn_leaders: Callable[[str], None],
    ) -> None:
        """Raises `NotImplementedError` if the loop cannot watch a socket, as on Windows."""
        super().__init__(lane, new_signal, learn_leaders)
        #: Weak, because an application may drop a loop without closing it.
        self.loop = weakref.ref(loop)
        self.delivered_at = wire.used_at
        self._wire = wire
        #: The calls that leave together at the end of this turn of the loop.
        self._merged = bytearray()
        #: How many callers the last message woke. They are about to send their next calls.
        self._woken = 0
        self._has_timer = False
        self._is_closed = False
        # The callbacks must not keep a request's context alive.
        contextvars.Context().run(loop.add_reader, wire.descriptor, self._read)

    def send(self, field: str, request: Message, timeout: float) -> Sent | None:
        # The loop may have been stopped while the node closed the connection.
        if not self._calls and time.monotonic() - self.delivered_at > IDLE_SECONDS and self.is_open:
            self._read()
        loop = self.loop()
        if loop is None:
            return None
        call = LoopCall(self, request)
        call.future = loop.create_future()
        if not self._has_timer:
            self._has_timer = True
            loop.call_later(TICK_SECONDS, self._end_brief_waits, next_id())
        return self._begin(call, field, timeout, len(self._wire.unsent))

    def is_receiving(self) -> bool:
        return self._wire.is_receiving

    def is_orphan(self) -> bool:
        loop = self.loop()
        return loop is None or loop.is_closed()

    def salvage(self) -> Wire | None:
        """Returns the connection of an orphan, if another loop can use it."""
        wire = self._wire
        if self.is_open and not (self._calls or wire.unsent or wire.end):
            self.is_open, self._is_closed = False, True
            wire.used_at = self.delivered_at
            return wire
        self._close()
        return None

    def _end_brief_waits(self, below_id: int) -> None:
        """Serves as the timer of all calls."""
        self._has_timer = False
        for call in self._calls.values():
            if call.id > below_id:
                self._has_timer = True
            elif isinstance(call, LoopCall) and not call.future.done():
                call.future.set_result(None)
        if self._has_timer:
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._end_brief_waits, next_id())

    def _write(self, message: bytes) -> None:
        # A lone caller would only lose a turn of the loop by waiting for others.
        if not message or (self._woken <= 1 and len(self._calls) == 1 and not self._merged):
            self._transmit(message)
            return
        if not self._merged:
            asyncio.get_running_loop().call_soon(self._transmit_merged)
        self._merged += message
        if len(self._merged) >= MERGED_BYTES_MAX:
            self._transmit_merged()

    def _transmit_merged(self) -> None:
        message, self._merged = self._merged, bytearray()
        if message:
            self._transmit(message)

    def _transmit(self, message: bytes | bytearray | None = None) -> None:
        """Sends a message, or without one the rest of earlier messages."""
        wire = self._wire
        if self._is_closed:
            return
        try:
            had_backlog = bool(wire.unsent)
            wire.flush() if message is None else wire.write(message)
            if wire.unsent and not had_backlog:
                asyncio.get_running_loop().add_writer(wire.descriptor, self._transmit)
            elif had_backlog and not wire.unsent:
                asyncio.get_running_loop().remove_writer(wire.descriptor)
        except BaseException:
            self._end(_INTERRUPTED)
            raise

    def _read(self) -> None:
        wire = self._wire
        try:
            woken = 0
            for message in wire.read():
                woken += self._receive(message)
            self._woken = woken
        except BaseException:
            self._end(_INTERRUPTED)
            raise
        if wire.end:
            self._end(wire.end)

    def _close(self) -> None:
        loop = self.loop()
        if loop and loop is not asyncio._get_running_loop():
            # This fails if the loop is closed, and then it watches the socket no more.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(self._close)
                return
        if not self._is_closed:
            self._is_closed = True
            if loop and not loop.is_closed():
                loop.remove_reader(self._wire.descriptor)
                loop.remove_writer(self._wire.descriptor)
            self._wire.close()
