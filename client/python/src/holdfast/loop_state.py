"""A client's channels and background tasks in each event loop, and whether a loop will live to finish a task."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import time
import weakref
from collections.abc import AsyncGenerator, Collection
from typing import Any, Callable

import grpc.aio

from .channels import Channels
from .deadline import Timer
from .fork import LOCK
from .waiting import Work, finished

_log = logging.getLogger("holdfast")

#: A loop that has run this long without a pause counts as long-lived.
_LONG_LIVED_SECONDS = 10.0
_HEARTBEAT_SECONDS = 0.5
#: A longer gap between heartbeats means that the loop was stopped, as between two `run_until_complete` calls.
_PAUSE_SECONDS = 3.0
#: How long a cancelled task may delay the shutdown of its loop.
_SHUTDOWN_SECONDS = 10.0


class LoopStates:
    def __init__(self) -> None:
        self._states: dict[asyncio.AbstractEventLoop, LoopState] = {}
        self._was_interrupted = False

    def current(self) -> LoopState:
        loop = asyncio.get_running_loop()
        state = self._states.get(loop)
        if state is None:
            self._discard_stopped()
            state = self._states[loop] = LoopState(loop, self._interrupted)
        return state

    def channels(self) -> list[grpc.aio.Channel]:
        return [channel for state in self._states.copy().values() for channel in state.channels.all()]

    def can_defer(self) -> bool:
        """Trusts every loop until one has interrupted a task, and only long-lived loops after that."""
        return self.current().is_long_lived() or not self._was_interrupted

    def finish(self, timer: Timer) -> None:
        """Completes the tasks of loops that have stopped, as after `run_until_complete`."""
        for loop, state in self._states.copy().items():
            if state.tasks and not loop.is_running():
                self._finish(loop, state, timer)

    def _finish(self, loop: asyncio.AbstractEventLoop, state: LoopState, timer: Timer) -> None:
        if not loop.is_closed():
            loop.run_until_complete(asyncio.wait(state.tasks, timeout=timer.left()))
            return
        unfinished = list(state.tasks.values())
        loop = asyncio.new_event_loop()

        async def restart() -> None:
            # This discards the closed loop's tasks, which leaves their leases to the new ones.
            current = self.current()
            for work, context in unfinished:
                current.start(work, context)
            await asyncio.wait(current.tasks, timeout=timer.left())

        loop.run_until_complete(restart())

    def _interrupted(self) -> None:
        if not self._was_interrupted:
            _log.warning("an event loop stopped during a refresh: short-lived loops now refresh in the foreground")
        self._was_interrupted = True

    def _discard_stopped(self) -> None:
        for loop, state in self._states.copy().items():
            if loop.is_running():
                continue
            if state.tasks:
                self._interrupted()
            if loop.is_closed() or not state.tasks:
                with LOCK:
                    removed = self._states.pop(loop, None)
                if removed:
                    removed.discard()


class LoopState:
    def __init__(self, loop: asyncio.AbstractEventLoop, interrupted: Callable[[], None]) -> None:
        self.channels = Channels()
        #: The loop itself holds only weak references to tasks.
        self.tasks: dict[asyncio.Task[None], tuple[Work, contextvars.Context]] = {}
        self._loop = loop
        self._interrupted = interrupted
        self._shutdown_hook: AsyncGenerator[None, None] | None = None
        self._running_since = self._last_heartbeat = time.monotonic()
        self._heartbeat()

    def is_long_lived(self) -> bool:
        return self._last_heartbeat - self._running_since >= _LONG_LIVED_SECONDS

    def start(self, work: Work, context: contextvars.Context) -> None:
        task = context.run(self._loop.create_task, self._run(work))
        self.tasks[task] = (work, context)
        task.add_done_callback(self._ended)
        if self._shutdown_hook is None:
            self._shutdown_hook = _wait_at_shutdown(self.tasks)
            # The first step registers the generator with the loop.
            finished(self._shutdown_hook.asend(None))

    def discard(self) -> None:
        if self._loop.is_closed():
            for task in self.tasks:
                # Runs the task's cleanup, which fails if the application's part of it needs the closed loop.
                with contextlib.suppress(Exception):
                    coroutine: Any = task.get_coro()
                    coroutine.close()

    async def _run(self, work: Work) -> None:
        try:
            await work()
        except asyncio.CancelledError:
            self._interrupted()
            # asyncio.run waits for the tasks that it cancels. A process with a single loop has no later chance.
            await asyncio.wait_for(work(), _SHUTDOWN_SECONDS)
            raise

    def _ended(self, task: asyncio.Task[None]) -> None:
        del self.tasks[task]
        if task.cancelled():
            self._interrupted()
        elif task.exception():
            _log.error("a background task failed", exc_info=task.exception())

    def _heartbeat(self) -> None:
        now = time.monotonic()
        if now - self._last_heartbeat > _PAUSE_SECONDS:
            self._running_since = now
            if self.tasks:
                self._interrupted()
        self._last_heartbeat = now
        # The timer must keep neither discarded channels nor a request's context alive.
        heartbeat = weakref.WeakMethod(self._heartbeat)
        self._loop.call_later(_HEARTBEAT_SECONDS, _call_if_alive, heartbeat, context=contextvars.Context())


async def _wait_at_shutdown(tasks: Collection[asyncio.Task[None]]) -> AsyncGenerator[None, None]:
    """Waits for the cleanups of the calls that `asyncio.run` cancels. It closes generators after those calls end."""
    try:
        yield
    finally:
        if tasks:
            await asyncio.wait(tasks, timeout=_SHUTDOWN_SECONDS)


def _call_if_alive(reference: weakref.WeakMethod[Callable[[], None]]) -> None:
    if method := reference():
        method()
