"""Calls that block their thread. What is done in the background has a thread of its own."""

from __future__ import annotations

import contextlib
import contextvars
import logging
import os
import threading
import time
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from typing import Any, Callable, TypeVar

import grpc
from google.protobuf.message import Message

from . import django_state
from .alarms import Alarms, can_start_threads
from .attempt import Attempt
from .channels import Channels, Connection
from .contract import HEALTH_CHECK, Method, serialize
from .deadline import Timer
from .fork import LOCK
from .greenlets import close_excluded_channel, cooperate_with_gevent, exclude_new_channel
from .process_exit import is_pool_worker
from .race import failure_of
from .route import Contact, Node
from .security import Wiring
from .status import error_of, watch_ended
from .waiting import Probe, Work, finished

T = TypeVar("T")

_log = logging.getLogger("holdfast")

#: Things done in the background at once.
_BACKGROUND_MAX = 16
#: The limit with cleanups, of which a timeout may cause many at once.
_CLEANUPS_MAX = 1024
#: A pool worker counts as long-lived this long after its first refresh. Its age says little: it may have been idle.
_LONG_LIVED_SECONDS = 10.0

#: The probes that run in the background, of all clients.
_dials: dict[Node, Probe] = {}


def _end_dials() -> None:
    """A child can crash if it is forked while a thread is inside gRPC, and a dial outlives the call that began it."""
    for probe in _dials.copy().values():
        probe.cancel()
    limit = Timer(1)
    while _dials and limit.left():
        time.sleep(0.005)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_end_dials, after_in_child=_dials.clear)


class Threads:
    def __init__(self, wiring: Wiring) -> None:
        self._wiring = wiring
        self._channels = Channels()
        self._alarms = Alarms()
        self._background: set[threading.Thread] = set()
        self._inherited: list[Any] = []
        #: Runs while a pool worker refreshes in the foreground.
        self._probation: Timer | None = None

    def connection(self, node: Node) -> Connection:
        cooperate_with_gevent()
        return self._channels.to(node, self._open)

    def is_intercepted(self, connection: Connection) -> bool:
        return type(connection.channel).__module__ != "grpc._channel"

    async def call(self, node: Node, method: Method, request: Message, attempt: Attempt) -> tuple[Any, Any]:
        channel, timeout, metadata = attempt.connection.channel, attempt.timer.left(), self._wiring.metadata
        if self.is_intercepted(attempt.connection):
            # A tracing library has wrapped the channel, and may turn a stream into a plain generator.
            unary = channel.unary_unary(method.path, serialize, method.parse)
            if not can_start_threads():
                answer, call = unary.with_call(request, timeout, metadata)
                return answer, call.initial_metadata()
            call = unary.future(request, timeout, metadata)
            attempt.on_cancel(call.cancel)
            return call.result(), call.initial_metadata()
        call = attempt.connection.stream(method)(request, timeout=timeout, metadata=metadata)
        attempt.on_cancel(lambda: _interrupt(call))
        headers = call.initial_metadata()
        attempt.has_begun = lambda: True
        (answer,) = call
        return answer, headers

    def stream(self, node: Node, method: Method, request: Message, timeout: float | None = None) -> BlockingStream:
        # Unlike `unary_stream` on these channels, this is cleaned up by gRPC's thread if it is not read to its end.
        call = self.connection(node).channel.stream_stream(method.path, serialize, method.parse)
        return BlockingStream(call(iter([request]), timeout=timeout, metadata=self._wiring.metadata), self._alarms)

    def dial(self, node: Node) -> None:
        if node in _dials or not can_start_threads():
            return
        probe: Any = self.probe(self.connection(node))
        _dials[node] = probe

        def ended(_: object) -> None:
            if not probe.cancelled():
                node.contact = Contact.DOWN if failure_of(probe) else Contact.CONNECTED
            _dials.pop(node, None)

        probe.add_done_callback(ended)

    def probe(self, connection: Connection) -> Probe:
        channel = connection.channel
        # An interceptor that waits for the response would make the probe block.
        while isinstance(inner := getattr(channel, "_channel", None), grpc.Channel):
            channel = inner
        check: Any = channel.unary_unary(HEALTH_CHECK)
        # A future whose thread fails to start never ends, and closing its channel would wait for it.
        if can_start_threads():
            with contextlib.suppress(RuntimeError):
                probe: Probe = check.future(b"", timeout=self._wiring.probe_timeout)
                return probe
        # The call itself will test the node.
        skipped: Future[None] = Future()
        skipped.set_result(None)
        return skipped

    def later(self, delay: float, work: Work) -> Callable[[], object]:
        return self._alarms.set(delay, work)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def result(self, make: Callable[[], Any]) -> Any:
        return make()

    def signal(self) -> BlockingSignal:
        return BlockingSignal()

    def event_loop(self) -> None:
        return None

    async def shield(
        self, work: Coroutine[Any, Any, T], is_wanted: Callable[[], object], on_cancel: Callable[[], None], waits: bool
    ) -> T:
        # A loader may depend on its thread's locals and transaction, so it ends with its caller.
        return await work

    def can_defer(self) -> bool:
        if not is_pool_worker():
            return True
        self._probation = self._probation or Timer(_LONG_LIVED_SECONDS)
        return not self._probation.left()

    def has_room(self) -> bool:
        return len(self._background) < _BACKGROUND_MAX

    def start(self, work: Work) -> bool:
        return self._spawn(*django_state.for_thread(work), _BACKGROUND_MAX)

    def clean_up(self, work: Work) -> None:
        self._spawn(work, contextvars.Context(), _CLEANUPS_MAX)

    def _spawn(self, work: Work, context: contextvars.Context, limit: int) -> bool:
        def run() -> None:
            try:
                context.run(finished, work())
            except Exception:
                _log.exception("a background task failed")
            finally:
                self._background.discard(threading.current_thread())

        # The interpreter waits for it before it exits: a value that is nearly made is stored.
        thread = threading.Thread(target=run, name="holdfast", daemon=False)
        with LOCK:
            if len(self._background) >= limit:
                return False
            self._background.add(thread)
        try:
            thread.start()
        except RuntimeError:
            # It exits already.
            self._background.discard(thread)
            return False
        return True

    def renew(self) -> None:
        # Kept, since to close them is the parent's to do.
        self._inherited.append(self._channels)
        self._channels, self._background = Channels(), set()
        self._alarms, self._probation = Alarms(), None

    def finish(self, timer: Timer) -> None:
        # A refresh may start others.
        while timer.left() and (threads := [thread for thread in self._background.copy() if _is_joinable(thread)]):
            threads[0].join(timer.left())

    async def close(self) -> None:
        for thread in list(self._background):
            thread.join()
        for channel in self._channels.all():
            close_excluded_channel(channel)

    def _open(self, node: Node) -> Any:
        channel = self._wiring.channel(grpc, node.address, node.for_watches)
        exclude_new_channel()
        return channel


def _interrupt(call: Any) -> None:
    """Cancels a call that another thread waits for. If gRPC lacks this private API, the call runs to its deadline."""
    # The public `cancel` would wait for the headers, and then leak the call's remaining events.
    with contextlib.suppress(AttributeError, TypeError):
        call._call.cancel(grpc.StatusCode.CANCELLED.value[0], "cancelled")


def _is_joinable(thread: threading.Thread) -> bool:
    return thread.is_alive() and thread is not threading.current_thread()


class BlockingSignal:
    def __init__(self) -> None:
        self._unset = threading.Lock()
        self._unset.acquire()

    def set(self) -> None:
        try:
            self._unset.release()
        except RuntimeError:
            # It was set already.
            pass

    async def wait(self, seconds: float) -> None:
        self._unset.acquire(timeout=seconds)


class BlockingStream:
    def __init__(self, call: Any, alarms: Alarms) -> None:
        self._call: Iterator[Any] = call
        self.cancel: Callable[[], None] = call.cancel
        self._alarms = alarms
        self._is_silent = False

    async def read(self, silence: float) -> Any | None:
        # gRPC has no timeout for a single message.
        clear = self._alarms.set(silence, self._give_up)
        try:
            return next(self._call, None)
        except grpc.RpcError as error:
            if self._is_silent:
                raise watch_ended("no watch progress from the node") from None
            raise error_of(error, False) from None
        finally:
            clear()

    async def _give_up(self) -> None:
        self._is_silent = True
        self.cancel()

    def __del__(self) -> None:
        self.cancel()
