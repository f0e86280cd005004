"""Calls that block their thread. What is done in the background has a thread of its own."""

from __future__ import annotations

import contextvars
import logging
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any, Callable

import grpc
from google.protobuf.message import Message

from . import django_state
from .channels import Channels, Connection
from .contract import HEALTH_CHECK, Method, serialize
from .deadline import Timer
from .fork import LOCK
from .greenlets import close_excluded_channel, cooperate_with_gevent, exclude_new_channel
from .process_exit import finish_before_exit, is_pool_worker
from .route import Node, Probe
from .security import Wiring
from .status import error_of, watch_ended
from .waiting import Work, finished

_log = logging.getLogger("holdfast")

#: Things done in the background at once.
_BACKGROUND_MAX = 16
#: The limit with cleanups, of which a timeout may cause many at once.
_CLEANUPS_MAX = 1024
#: A pool worker counts as long-lived this long after its first refresh. Its age says little: it may have been idle.
_LONG_LIVED_SECONDS = 10.0
#: Whether a node has fallen silent under a watch, in seconds.
_LOOK_EVERY = 0.5


class Threads:
    def __init__(self, wiring: Wiring) -> None:
        self._wiring = wiring
        self._channels = Channels()
        self._dialled: set[Node] = set()
        self._background: set[threading.Thread] = set()
        self._inherited: list[Any] = []
        #: Runs while a pool worker refreshes in the foreground.
        self._probation: Timer | None = None
        finish_before_exit(self)

    async def call(self, node: Node, method: Method, request: Message, timeout: float) -> tuple[Any, Any]:
        call = self._connection(node).unary(method)
        answer, ended = call.with_call(request, timeout=timeout, metadata=self._wiring.metadata)
        return answer, ended.initial_metadata()

    def stream(self, node: Node, method: Method, request: Message, timeout: float | None = None) -> BlockingStream:
        call = self._connection(node).channel.unary_stream(
            method.path, request_serializer=serialize, response_deserializer=method.parse
        )
        return BlockingStream(call(request, timeout=timeout, metadata=self._wiring.metadata))

    def dial(self, node: Node) -> None:
        if node in self._dialled:
            return
        self._dialled.add(node)
        channel = self._connection(node).channel

        def changed(state: grpc.ChannelConnectivity) -> None:
            if state is grpc.ChannelConnectivity.READY:
                node.answered()
            elif state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                node.rest()
            else:
                return
            self._dialled.discard(node)
            channel.unsubscribe(changed)

        channel.subscribe(changed, try_to_connect=True)

    def probe(self, node: Node) -> Probe:
        check: Any = self._connection(node).channel.unary_unary(HEALTH_CHECK)
        try:
            probe: Probe = check.future(b"", timeout=self._wiring.probe_timeout)
        except RuntimeError:
            # gRPC needs a thread, which an exiting interpreter cannot start. The call itself will test the node.
            skipped: Future[None] = Future()
            skipped.set_result(None)
            return skipped
        return probe

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def result(self, make: Callable[[], Any]) -> Any:
        return make()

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
        self._channels, self._dialled, self._background = Channels(), set(), set()
        self._probation = None

    def finish(self, timer: Timer) -> None:
        # A refresh may start others.
        while timer.left() and (threads := [thread for thread in self._background.copy() if _is_joinable(thread)]):
            threads[0].join(timer.left())

    async def close(self) -> None:
        for thread in list(self._background):
            thread.join()
        for channel in self._channels.all():
            close_excluded_channel(channel)

    def _connection(self, node: Node) -> Connection:
        cooperate_with_gevent()
        return self._channels.to(node, self._open)

    def _open(self, address: str) -> Any:
        channel = self._wiring.channel(grpc, address)
        exclude_new_channel()
        return channel


def _is_joinable(thread: threading.Thread) -> bool:
    return thread.is_alive() and thread is not threading.current_thread()


class BlockingStream:
    """gRPC has no limit for how long one message may take: a thread looks after that, and ends with the stream."""

    def __init__(self, call: Any) -> None:
        self._call: Iterator[Any] = call
        self._cancel: Callable[[], None] = call.cancel
        self._is_over = threading.Event()
        #: Whoever reads waits until then; None while nobody does.
        self.waits_until: float | None = None
        self._is_silent = False
        self._watcher: threading.Thread | None = None

    async def read(self, silence: float) -> Any | None:
        self.waits_until = time.monotonic() + silence
        if self._watcher is None:
            arguments = (weakref.ref(self), self._is_over)
            self._watcher = threading.Thread(target=_watch, args=arguments, name="holdfast watch", daemon=True)
            self._watcher.start()
        try:
            return next(self._call, None)
        except grpc.RpcError as error:
            if self._is_silent:
                raise watch_ended("no watch progress from the node") from None
            raise error_of(error, False) from None
        finally:
            self.waits_until = None

    def give_up_if_silent(self) -> None:
        if self.waits_until is not None and self.waits_until <= time.monotonic():
            self._is_silent = True
            self.cancel()

    def cancel(self) -> None:
        self._is_over.set()
        self._cancel()

    def __del__(self) -> None:
        self.cancel()


def _watch(stream: weakref.ref[BlockingStream], is_over: threading.Event) -> None:
    """Knows the stream weakly, so that one that is dropped ends."""
    while not is_over.wait(_LOOK_EVERY):
        watched = stream()
        if watched is None:
            return
        watched.give_up_if_silent()
        del watched
