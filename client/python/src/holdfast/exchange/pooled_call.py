"""A blocking call that has a connection to itself, so that it needs no other thread and delays no other call."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from .sent import BULK, TICK_SECONDS, Ping, Sent, encode_call
from .wire import Wire

if TYPE_CHECKING:
    from .pool import Pool

#: No other call is in flight on the connection.
_ID = 1


class PooledCall(Sent):
    """Only the calling thread touches the connection. It returns to the pool only after a whole reply."""

    #: No other call's reply can precede this one's.
    delivered_at = -math.inf
    poll_seconds = TICK_SECONDS

    _pongs = 0
    _is_ping_due = False
    _is_closing = False

    def __init__(self, pool: Pool, wire: Wire, field: str, request: Message, timeout: float) -> None:
        self._pool = pool
        self._wire: Wire | None = wire
        wire.write(encode_call(_ID, field, request, BULK, timeout))

    @property
    def line(self) -> PooledCall:
        return self

    async def wait(self, seconds: float) -> None:
        wire = self._wire
        if wire is None:
            return
        if self._is_ping_due:
            self._is_ping_due = False
            wire.write(b"")
        until = time.monotonic() + seconds
        while seconds > 0 and wire.wait(seconds):
            if wire.unsent:
                wire.flush()
            for message in wire.read():
                if replies := message.replies:
                    self.settle(message, replies[0])
                if message.version:
                    self._pongs += 1
                if message.closing:
                    self._is_closing = True
                if message.shard_leaders:
                    self._pool.learn_leaders(message.shard_leaders)
            if wire.end or self.reply is not None:
                self._wire, self.end = None, wire.end
                if wire.end or self._is_closing:
                    wire.close()
                else:
                    self._pool.release(wire)
                return
            seconds = until - time.monotonic()

    def wake(self) -> None:
        """Does nothing. The caller polls instead, as it does for a ping."""

    def abandon(self) -> None:
        wire, self._wire = self._wire, None
        if wire:
            wire.close()

    def ping(self) -> Ping:
        ping = Ping(lambda: self._pongs)
        self._is_ping_due = True
        return ping

    def is_receiving(self) -> bool:
        wire = self._wire
        return bool(wire and wire.is_receiving)
