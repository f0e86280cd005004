"""A client's Exchange connections to one node. A new pool replaces it when the node is to get new connections."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
import time
import weakref
from typing import Callable

from google.protobuf.message import Message

from ..alarms import start_daemon
from ..deadline import Timer
from ..near.store import NearStore
from ..route import Node
from ..security import Wiring
from ..status import SHARD_LEADERS_HEADER
from ..waiting import Signal
from .grpc_stream import GrpcStream
from .loop_stream import LoopStream
from .pooled_call import PooledCall
from .sent import BULK, SMALL, TRACKED, Sent
from .thread_stream import SocketStream, ThreadStream
from .wire import IDLE_SECONDS, Wire

_log = logging.getLogger("holdfast")

#: The most connections that belong to one caller or event loop each. Further callers share one.
_WIRES_MAX = 64
_OPENINGS_MAX = 16
#: The seconds before a carrier that has failed is tried again. This doubles with each further failure.
_RETRY_FIRST = 1.0
_RETRY_MAX = 60.0
#: How long after its start a tracked stream is waited for, so that the first read can be kept too.
_OPENING_SECONDS = 0.2


class Pool:
    def __init__(
        self,
        node: Node,
        wiring: Wiring,
        near: NearStore | None,
        new_signal: Callable[[], Signal],
        learn_leaders: Callable[[str], None],
        is_intercepted: bool,
    ) -> None:
        """`is_intercepted` means that every call must pass through gRPC."""
        self.node = weakref.ref(node)
        self.generation = node.generation
        self.near = near
        self.new_signal = new_signal
        self.learn_leaders = learn_leaders
        self._address = node.address
        self._wiring = wiring
        self._is_intercepted = is_intercepted
        self._context: ssl.SSLContext | None = None
        #: Weak, so that a connection that an interrupted caller loses is closed and frees its place.
        self._wires: weakref.WeakSet[Wire] = weakref.WeakSet()
        #: The most recently used is last.
        self._idle: list[Wire] = []
        #: By the ID of the loop and the lane.
        self._loop_streams: dict[tuple[int, int], LoopStream] = {}
        #: By lane.
        self._shared: dict[int, ThreadStream] = {}
        #: The connections that threads are opening, by lane and a number.
        self._openings: dict[tuple[int, int], Timer] = {}
        self._upgrade = _Retry(node.settles_at)
        self._grpc = _Retry(node.settles_at)
        self._can_watch_sockets = True
        self._is_closed = False

    def send(
        self, loop: asyncio.AbstractEventLoop | None, lane: int, field: str, request: Message, timeout: float
    ) -> Sent | None:
        """Sends a call if a connection is ready for it. `loop` is the caller's, or None if it blocks."""
        if not lane & TRACKED:
            if loop is None:
                if wire := self._take():
                    return PooledCall(self, wire, field, request, timeout)
            elif (own := self._loop_streams.get((id(loop), lane))) and own.is_open and own.loop() is loop:
                return own.send(field, request, timeout)
        shared = self._shared.get(lane)
        if lane == SMALL and shared and shared.is_open:
            # This tries the upgrade again when that is due.
            self.open(lane)
        return shared.send(field, request, timeout) if shared else None

    def release(self, wire: Wire) -> None:
        wire.used_at = time.monotonic()
        self._idle.append(wire)
        if self._is_closed:
            self.close()

    def attach(self, loop: asyncio.AbstractEventLoop, lane: int) -> None:
        """Gives the running loop an idle connection, or that of a closed loop, if it needs one."""
        for key, stream in self._loop_streams.copy().items():
            if (stream.is_orphan() or not stream.is_open) and self._loop_streams.pop(key, None) is stream:
                if stream.is_orphan() and (wire := stream.salvage()):
                    self._idle.append(wire)
        key = (id(loop), lane)
        if self._can_watch_sockets and key not in self._loop_streams and (wire := self._take()):
            try:
                self._loop_streams[key] = LoopStream(loop, wire, lane, self.new_signal, self.learn_leaders)
            except NotImplementedError:
                self._can_watch_sockets = False
                wire.close()
        if self._is_closed:
            self.close()

    def open(self, lane: int, is_for_caller: bool = False) -> None:
        """Starts to open one more connection for the lane, if that may succeed and be of use.

        :param is_for_caller: The connection will serve one caller at a time, so concurrent callers need several.
        """
        slots = range(_OPENINGS_MAX if is_for_caller and self._wires else 1)
        slot = next(((lane, number) for number in slots if (lane, number) not in self._openings), None)
        if slot is None or (self._is_intercepted and not lane & TRACKED):
            return
        can_upgrade = self._upgrade.is_due() and not self._is_intercepted
        has_room = len(self._wires) + len(self._openings) < _WIRES_MAX
        is_exclusive = can_upgrade and has_room and self._can_watch_sockets and not lane & TRACKED
        if is_exclusive or (self._lacks_shared(slot) and (can_upgrade or self._grpc.is_due())):
            # A read waits only for the first try. A proxy that hangs would otherwise delay it again at each.
            opening = Timer(0 if self._upgrade.pause or self._grpc.pause else _OPENING_SECONDS)
            if self._openings.setdefault(slot, opening) is opening:
                if not start_daemon(self._open, slot, can_upgrade, is_exclusive):
                    del self._openings[slot]

    def is_opening(self, lane: int) -> bool:
        """Returns whether a connection for the lane is expected in a moment."""
        opening = self._openings.get((lane, 0))
        return bool(opening and opening.left())

    def close(self) -> None:
        """Closes each connection once its calls have ended."""
        self._is_closed = True
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()
        for stream in (*self._loop_streams.copy().values(), *self._shared.copy().values()):
            stream.retire()

    def _take(self) -> Wire | None:
        while True:
            try:
                wire = self._idle.pop()
            except IndexError:
                return None
            if time.monotonic() - wire.used_at < IDLE_SECONDS or not wire.wait(0):
                return wire
            # Only `closing`, the end of the stream or a late reply arrives on an idle connection.
            wire.close()

    def _lacks_shared(self, slot: tuple[int, int]) -> bool:
        """Returns whether this opening is the one to provide its lane's shared stream."""
        lane, number = slot
        # Large values that are not kept need no stream. A unary call costs them little more.
        shared = self._shared.get(lane)
        return lane != BULK and not number and not (shared and shared.is_open)

    def _open(self, slot: tuple[int, int], can_upgrade: bool, is_exclusive: bool) -> None:
        lane = slot[0]
        try:
            wire = self._connect() if can_upgrade else None
            if wire and is_exclusive:
                self._wires.add(wire)
                self.release(wire)
                if shared := self._shared.pop(SMALL, None):
                    shared.retire()
            elif self._lacks_shared(slot):
                stream = SocketStream(self, lane, wire) if wire else self._connect_grpc(lane)
                if stream and stream.start():
                    self._shared[lane] = stream
            if self._is_closed:
                self.close()
        finally:
            del self._openings[slot]

    def _connect(self) -> Wire | None:
        # Read once, because another opening may discard it, and a connection without one is not encrypted.
        context = self._context
        try:
            if self._wiring.tls and not context:
                context = self._context = self._wiring.tls.context()
            wire = Wire.open(self._wiring, self._address, context)
        except Exception as error:
            _log.debug("cannot upgrade a connection to %s: %s", self._address, error)
            # The certificates may have been replaced.
            self._context = None
            self._upgrade.failed()
            return None
        self._upgrade.pause = 0
        self.learn_leaders(wire.headers.get(SHARD_LEADERS_HEADER, ""))
        return wire

    def _connect_grpc(self, lane: int) -> GrpcStream | None:
        if not self._grpc.is_due():
            return None
        stream = GrpcStream(self, lane)
        try:
            headers = stream.open(self._wiring, self._address)
        except ConnectionError as error:
            _log.debug("cannot open an Exchange stream to %s: %s", self._address, error)
            self._grpc.failed()
            return None
        self._grpc.pause = 0
        self.learn_leaders(headers.get(SHARD_LEADERS_HEADER, ""))
        return stream


class _Retry:
    """When a carrier may be tried."""

    def __init__(self, due_at: float) -> None:
        #: The seconds after its last failure, or 0 if it has not failed.
        self.pause = 0.0
        self._due_at = due_at

    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def failed(self) -> None:
        # Tries that fail together count once.
        if not self.is_due():
            return
        self.pause = min(2 * self.pause or _RETRY_FIRST, _RETRY_MAX)
        self._due_at = time.monotonic() + self.pause
