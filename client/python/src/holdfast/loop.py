"""Calls that wait in an event loop. What is done in the background is a task of it."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
from collections.abc import Coroutine
from typing import Any, Callable, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from . import django_state
from .attempt import Attempt
from .channels import Connection
from .contract import HEALTH_CHECK, Method, serialize
from .deadline import Timer
from .loop_state import LoopStates
from .route import Node
from .security import Wiring
from .shield import shield
from .status import error_of, watch_ended
from .waiting import Probe, Work, finished

T = TypeVar("T")

#: Things done in the background at once.
_BACKGROUND_MAX = 128
#: The limit with cleanups, of which a timeout may cause many at once.
_CLEANUPS_MAX = 4096
_DIAL_POLL_SECONDS = 0.005

#: This process was forked off one whose event loop had connections. gRPC waits for ever in it, whichever client asks.
_is_stranded = False


class Loop:
    def __init__(self, wiring: Wiring) -> None:
        self._wiring = wiring
        #: A client may outlive a loop, as one that a module has: connections belong to one.
        self._loops = LoopStates()
        self._inherited: list[Any] = []

    def connection(self, node: Node) -> Connection:
        if _is_stranded:
            raise RuntimeError(
                "this process was forked while a holdfast.aio.Client had connections, which gRPC does not support: "
                "close the client before forking, or make its first call in the child"
            )
        return self._loops.current().channels.to(node, self._open)

    def is_intercepted(self, connection: Connection) -> bool:
        return bool(getattr(connection.channel, "_unary_unary_interceptors", None))

    async def call(self, node: Node, method: Method, request: Message, attempt: Attempt) -> tuple[Any, Any]:
        channel, timeout, metadata = attempt.connection.channel, attempt.timer.left(), self._wiring.metadata
        if self.is_intercepted(attempt.connection):
            # A tracing library has added interceptors, which a stream would bypass.
            unary = channel.unary_unary(method.path, serialize, method.parse)
            call = unary(request, timeout=timeout, metadata=metadata)
            attempt.on_cancel(call.cancel)
            return await call, await call.initial_metadata()
        call = attempt.connection.stream(method)(request, timeout=timeout, metadata=metadata)
        attempt.on_cancel(call.cancel)
        attempt.has_begun = lambda: _has_headers(call)
        try:
            answer = await call.read()
            if await call.code() is not grpc.StatusCode.OK:
                # Raises the error.
                await call.read()
        except asyncio.CancelledError:
            call.cancel()
            raise
        return answer, await call.initial_metadata()

    def stream(self, node: Node, method: Method, request: Message, timeout: float | None = None) -> LoopStream:
        call = self.connection(node).stream(method)
        return LoopStream(call(request, timeout=timeout, metadata=self._wiring.metadata))

    def dial(self, node: Node) -> None:
        connection, pause = self.connection(node), node.dial_pause

        # Timers end with their loop, unlike tasks, and a loop may last for just one call.
        def check() -> None:
            state = connection.channel.get_state(try_to_connect=True)
            if state is grpc.ChannelConnectivity.READY:
                node.answered()
            elif state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                node.unreachable()
            elif pause.left():
                asyncio.get_running_loop().call_later(_DIAL_POLL_SECONDS, check)

        check()

    def probe(self, connection: Connection) -> Probe:
        check: Any = connection.channel.unary_unary(HEALTH_CHECK)

        async def run() -> None:
            await check(b"", timeout=self._wiring.probe_timeout)

        return asyncio.create_task(run())

    def later(self, delay: float, work: Work) -> Callable[[], object]:
        loop = asyncio.get_running_loop()
        started: list[asyncio.Task[None]] = []
        alarm = loop.call_later(delay, lambda: started.append(loop.create_task(work())))

        def cancel() -> None:
            alarm.cancel()
            if started and not loop.is_closed():
                started[0].cancel()

        return cancel

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def result(self, make: Callable[[], Any]) -> Any:
        made = make()
        return await made if inspect.isawaitable(made) else made

    def signal(self) -> LoopSignal:
        return LoopSignal()

    def event_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    async def shield(
        self, work: Coroutine[Any, Any, T], is_wanted: Callable[[], object], on_cancel: Callable[[], None], waits: bool
    ) -> T:
        return await shield(work, is_wanted, on_cancel, waits, self.clean_up)

    def can_defer(self) -> bool:
        return self._loops.can_defer()

    def has_room(self) -> bool:
        return len(self._loops.current().tasks) < _BACKGROUND_MAX

    def start(self, work: Work) -> bool:
        if not self.has_room():
            return False
        self._loops.current().start(*django_state.for_task(work))
        return True

    def clean_up(self, work: Work) -> None:
        state = self._loops.current()
        if len(state.tasks) < _CLEANUPS_MAX:
            state.start(work, contextvars.Context())

    def renew(self) -> None:
        global _is_stranded
        _is_stranded |= bool(self._loops.channels())
        # Kept, since to close them is the parent's to do.
        self._inherited.append(self._loops)
        self._loops = LoopStates()

    def finish(self, timer: Timer) -> None:
        self._loops.finish(timer)

    async def close(self) -> None:
        state = self._loops.current()
        while state.tasks:
            await asyncio.wait(state.tasks)
        for channel in state.channels.all():
            await channel.close()

    def _open(self, node: Node) -> Any:
        return self._wiring.channel(grpc.aio, node.address, node.for_watches)


def _has_headers(call: Any) -> bool:
    try:
        finished(call.initial_metadata())
    except RuntimeError:
        return False
    return True


class LoopSignal:
    def __init__(self) -> None:
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def set(self) -> None:
        # The waiter's loop may be closed.
        with contextlib.suppress(RuntimeError):
            self._future.get_loop().call_soon_threadsafe(self._end)

    async def wait(self, seconds: float) -> None:
        timer = self._future.get_loop().call_later(seconds, self._end)
        try:
            await self._future
        finally:
            timer.cancel()

    def _end(self) -> None:
        if not self._future.done():
            self._future.set_result(None)


class LoopStream:
    def __init__(self, call: Any) -> None:
        self._call = call
        #: Goes on where whoever waited for it has turned away, so that no message is lost.
        self._reading: asyncio.Future[Any] | None = None

    async def read(self, silence: float) -> Any | None:
        reading = self._reading = self._reading or asyncio.ensure_future(self._call.read())
        await asyncio.wait({reading}, timeout=silence)
        if not reading.done():
            raise watch_ended("no watch progress from the node")
        self._reading = None
        try:
            message = reading.result()
        except grpc.aio.AioRpcError as error:
            raise error_of(error, False) from None
        return None if message is grpc.aio.EOF else message

    def cancel(self) -> None:
        if self._reading:
            self._reading.cancel()
        self._call.cancel()
