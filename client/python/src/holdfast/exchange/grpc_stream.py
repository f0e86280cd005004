"""An Exchange stream over gRPC, for where a proxy refuses the upgrade."""

from __future__ import annotations

import atexit
import os
import queue
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import grpc

from ..contract import EXCHANGE
from ..deadline import Timer
from ..greenlets import close_excluded_channel, cooperate_with_gevent, exclude_new_channel
from ..security import Wiring
from .framing import End
from .sent import BULK
from .stream import MERGED_BYTES_MAX
from .thread_stream import ThreadStream
from .wire import HANDSHAKE_SECONDS

if TYPE_CHECKING:
    from .pool import Pool

#: How long a fork or an exit waits for the streams' threads.
_END_SECONDS = 1.0

#: The streams whose threads may be inside gRPC, of all clients.
_streams: set[GrpcStream] = set()


class GrpcStream(ThreadStream):
    def __init__(self, pool: Pool, lane: int) -> None:
        super().__init__(pool, lane)
        #: None ends the requests.
        self._outbox: queue.Queue[bytes | None] = queue.Queue()
        self._channel: Any = None
        self._call: Any = None
        #: Runs until the node has answered the first, empty message.
        self._handshake: Timer | None = None
        self._is_closed = False

    def open(self, wiring: Wiring, address: str) -> dict[str, Any]:
        """Returns the response's metadata. Blocks, and raises `ConnectionError` if the stream is of no use."""
        _streams.add(self)
        try:
            self._handshake = Timer(wiring.connect_timeout + HANDSHAKE_SECONDS)
            cooperate_with_gevent()
            self._channel = wiring.channel(grpc, address, False)
            exclude_new_channel()
            method = self._channel.stream_stream(EXCHANGE.path, None, EXCHANGE.parse)
            self._call = method(self._requests(), metadata=wiring.metadata)
            greeting = None if self._is_closed else next(self._call, None)
            if greeting is None or not greeting.version or greeting.closing:
                raise ConnectionError("the node takes no calls on the stream")
            self._handshake = None
            # An interceptor may have replaced the call with a plain generator.
            return dict(getattr(self._call, "initial_metadata", tuple)())
        except Exception as error:
            self._finish(End("it could not be opened"))
            raise ConnectionError(str(error)) from None

    def is_receiving(self) -> bool:
        # gRPC reports only whole messages, and a large value on a slow link must not look like a silent node.
        return bool(self._lane & BULK)

    def _unsent_bytes(self) -> int:
        return sum(len(message or b"") for message in self._outbox.queue.copy())

    def _write(self, message: bytes) -> None:
        self._outbox.put(message)

    def _requests(self) -> Iterator[bytes]:
        """Runs in a thread of gRPC's. It keeps the time too, because the reader cannot wait with a timeout."""
        yield b""
        while not self._is_closed:
            handshake = self._handshake
            if handshake and not handshake.left():
                self._close()
            try:
                merged = self._outbox.get(timeout=self._maintain())
            except queue.Empty:
                continue
            while merged and len(merged) < MERGED_BYTES_MAX and self._outbox.qsize():
                if not (following := self._outbox.get()):
                    yield merged
                    merged = following
                else:
                    merged += following
            if merged is not None:
                yield merged

    def _read_to_end(self) -> End:
        try:
            for message in self._call:
                self._receive(message)
        except grpc.RpcError as error:
            return End(error.details() or error.code().name)
        return End("the node ended the stream")

    def _close(self) -> None:
        self._is_closed = True
        self._outbox.put(None)
        if cancel := getattr(self._call, "cancel", None):
            cancel()

    def _release(self) -> None:
        if self._channel is not None and self in _streams:
            close_excluded_channel(self._channel)
        _streams.discard(self)


@atexit.register
def _end_streams() -> None:
    """A process can crash if it forks or exits while a thread is inside gRPC."""
    for stream in _streams.copy():
        stream.retire()
    limit = Timer(_END_SECONDS)
    while _streams and limit.left():
        time.sleep(0.005)
        if limit.left() < limit.total / 2:
            for stream in _streams.copy():
                stream._close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_end_streams, after_in_child=_streams.clear)
