"""Starts an operating system thread in a process where gevent has made every thread a greenlet."""

from __future__ import annotations

import atexit
import os
import sys
import time
from typing import Any, Callable

from .deadline import Timer
from .greenlets import is_patched

_POLL_SECONDS = 0.02
#: How long an exiting process waits for a thread that is inside a request.
_EXIT_SECONDS = 10.0

#: The threads that are neither finished nor parked.
_running: set[object] = set()
_is_exiting = False


def start_native_thread(target: Callable[[], None]) -> bool:
    """Runs `target` where a blocking greenlet cannot stall it. Returns False if an ordinary thread must do."""
    if _is_exiting or not is_patched():
        return False

    def park_at_exit() -> None:
        if _is_exiting:
            lock = _original("allocate_lock")()
            lock.acquire()
            _running.discard(run)
            lock.acquire()

    def run() -> None:
        hub = sys.modules["gevent"].get_hub()
        try:
            with hub.loop.timer(_POLL_SECONDS, _POLL_SECONDS, ref=False) as timer:
                timer.start(park_at_exit)
                target()
                # The threads that `target` started are greenlets of this hub.
                hub.join()
        finally:
            hub.destroy(destroy_loop=True)
            _running.discard(run)

    _running.add(run)
    try:
        _original("start_new_thread")(run, ())
    except RuntimeError:
        _running.discard(run)
        return False
    return True


def _original(name: str) -> Any:
    return sys.modules["gevent.monkey"].get_original("_thread", name)


@atexit.register
def _park_threads() -> None:
    """Blocks the threads for good. One that wakes in a greenlet during the interpreter's shutdown aborts it."""
    global _is_exiting
    _is_exiting = True
    limit = Timer(_EXIT_SECONDS)
    while _running and limit.left():
        time.sleep(_POLL_SECONDS)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_running.clear)
