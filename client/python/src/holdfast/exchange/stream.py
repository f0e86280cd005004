"""A stream that many callers share. Subclasses carry its messages."""

from __future__ import annotations

import abc
import math
import time
from typing import Any, Callable

from google.protobuf.message import Message

from ..near.tracking import Tracking
from ..v1 import cache_pb2 as v1
from ..waiting import Signal
from .framing import End
from .sent import Ping, Sent, encode_call, next_id

#: Calls are merged into one message up to this size, which keeps it within the limits on calls and keys.
MERGED_BYTES_MAX = 4 << 10

#: Beyond these limits a stream takes no call. The first is also the node's.
_CALLS_MAX = 4096
_UNSENT_BYTES_MAX = 4 << 20


class StreamCall(Sent):
    #: When the call was sent, on the near cache's clock. Only tracked streams set it.
    sent_at = -math.inf

    _signal: Signal | None = None
    _is_woken = False

    def __init__(self, stream: Stream, request: Any) -> None:
        self._stream = stream
        self.id = next_id()
        self.request = request

    @property
    def line(self) -> Stream:
        return self._stream

    async def wait(self, seconds: float) -> None:
        # In this order, a concurrent `wake` either finds the signal or is seen here.
        signal = self._signal = self._stream.new_signal()
        if not self._is_woken:
            await signal.wait(seconds)

    def wake(self) -> None:
        self._is_woken = True
        if self._signal:
            self._signal.set()

    def abandon(self) -> None:
        self._stream.forget(self)


class Stream(abc.ABC):
    def __init__(
        self,
        lane: int,
        new_signal: Callable[[], Signal],
        learn_leaders: Callable[[str], None],
        tracking: Tracking | None = None,
    ) -> None:
        self.new_signal = new_signal
        #: Whether it takes new calls.
        self.is_open = True
        #: When a message with replies last arrived.
        self.delivered_at = time.monotonic()
        self._lane = lane
        self._learn_leaders = learn_leaders
        self._tracking = tracking
        self._calls: dict[int, StreamCall] = {}
        self._pongs = 0

    @abc.abstractmethod
    def send(self, field: str, request: Message, timeout: float) -> Sent | None:
        """Returns None if the stream takes no calls."""

    @abc.abstractmethod
    def is_receiving(self) -> bool: ...

    def ping(self) -> Ping:
        ping = Ping(lambda: self._pongs)
        self._write(b"")
        return ping

    def forget(self, call: StreamCall) -> None:
        self._calls.pop(call.id, None)
        if not (self.is_open or self._calls):
            self._close()

    def retire(self) -> None:
        """Takes no more calls, and closes the stream once those in flight have ended."""
        self.is_open = False
        if self._tracking:
            self._tracking.close()
        if not self._calls:
            self._close()

    @abc.abstractmethod
    def _write(self, message: bytes) -> None: ...

    @abc.abstractmethod
    def _close(self) -> None:
        """Releases the connection. Any thread may call this, also repeatedly."""

    def _begin(self, call: StreamCall, field: str, timeout: float, unsent_bytes: int) -> Sent | None:
        message = encode_call(call.id, field, call.request, self._lane, timeout)
        # In this order, a concurrent end of the stream either finds the call or is seen here.
        self._calls[call.id] = call
        if not self.is_open or len(self._calls) > _CALLS_MAX or unsent_bytes > _UNSENT_BYTES_MAX:
            self.forget(call)
            return None
        self._write(message)
        return call

    def _receive(self, message: v1.ExchangeResponse) -> int:
        """Applies a message, and then wakes its callers. Returns how many there are."""
        calls, replies = self._calls, message.replies[:]
        if self._tracking:
            answered = [(call.request, call.sent_at, reply) for reply in replies if (call := calls.get(reply.id))]
            self._tracking.apply(message, answered)
        if message.shard_leaders:
            self._learn_leaders(message.shard_leaders)
        if message.version:
            self._pongs += 1
        if replies:
            self.delivered_at = time.monotonic()
        for reply in replies:
            if call := calls.pop(reply.id, None):
                call.settle(message, reply)
                call.wake()
        if message.closing or not self.is_open:
            self.retire()
        return len(replies)

    def _end(self, end: End) -> None:
        """Fails the calls in flight, and closes the stream."""
        self.retire()
        for call in self._calls.copy().values():
            call.end = end
            call.wake()
        self._calls.clear()
        self._close()
