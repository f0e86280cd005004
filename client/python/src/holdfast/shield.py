"""Lets work that several callers share outlive the cancellation of the task that started it."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Callable, TypeVar

from .waiting import Work

T = TypeVar("T")

#: The other callers may be in other event loops, so their departure is polled.
_POLL_SECONDS = 0.02


async def shield(
    work: Coroutine[Any, Any, T],
    is_wanted: Callable[[], object],
    on_cancel: Callable[[], None],
    waits: bool,
    clean_up: Callable[[Work], None],
) -> T:
    """Runs `work` in a task with a copy of the caller's context. See `Waiting.shield`."""
    task = asyncio.create_task(work)
    is_cancelled = False

    def cancel_if_unwanted() -> bool:
        nonlocal is_cancelled
        # A second cancellation, as during the loop's shutdown, would interrupt the work's cleanup.
        if not (is_cancelled or is_wanted() or getattr(task, "cancelling", int)()):
            is_cancelled = task.cancel()
        return is_cancelled

    async def supervise() -> None:
        # An exiting process repeats a closed loop's cleanups in a new one.
        while not (task.done() or task.get_loop().is_closed()):
            cancel_if_unwanted()
            await asyncio.wait([task], timeout=_POLL_SECONDS)

    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        # asyncio logs an exception that was never retrieved.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        on_cancel()
        try:
            if waits:
                await supervise()
            elif cancel_if_unwanted():
                # The work may be using resources that the caller is about to release.
                await asyncio.wait([task])
        finally:
            if not (task.done() or task.get_loop().is_closed()):
                if waits and not is_cancelled:
                    # The caller was cancelled again, and can wait no longer.
                    is_cancelled = task.cancel()
                clean_up(supervise)
        raise
    return task.result()
