"""Starts work after a delay, for calls that block their thread. The thread that keeps the time ends when idle."""

from __future__ import annotations

import sys
import threading
import time
from typing import Callable

from .deadline import Timer
from .waiting import Work, finished

#: The thread polls, so that setting an alarm costs a call no thread switch.
_TICK_SECONDS = 0.02
_IDLE_SECONDS = 1.0


class Alarms:
    def __init__(self, start: Callable[[Callable[[], None]], bool] | None = None) -> None:
        """`start` may start the thread that keeps the time. If it returns False, an ordinary thread is used."""
        self._start = start
        self._due: dict[Work, Timer] = {}
        self._is_running = False

    def set(self, delay: float, work: Work) -> Callable[[], object]:
        """Returns a function that clears the alarm."""
        self._due[work] = Timer(delay)
        if not self._is_running:
            self._is_running = True
            if not ((self._start and self._start(self._run)) or start_daemon(self._run)):
                self._is_running = False
        return lambda: self._due.pop(work, None)

    def _run(self) -> None:
        idle = Timer(_IDLE_SECONDS)
        while idle.left() or self._stays():
            time.sleep(_TICK_SECONDS)
            for work, timer in self._due.copy().items():
                if not timer.left() and self._due.pop(work, None) is timer:
                    start_daemon(lambda work: finished(work()), work)

    def _stays(self) -> bool:
        # In this order, a concurrent alarm is seen by this thread or starts another.
        self._is_running = False
        if self._due:
            self._is_running = True
            return True
        return False


def can_start_threads() -> bool:
    """Returns False once an exiting interpreter refuses new threads, as Python 3.12 does."""
    return threading.main_thread().is_alive() or start_daemon(lambda: None)


def start_daemon(target: Callable[..., object], *args: object) -> bool:
    """Returns False if the interpreter can start no thread, as when it exits."""
    if sys.is_finalizing():
        return False
    try:
        threading.Thread(target=target, args=args, name="holdfast daemon", daemon=True).start()
    except RuntimeError:
        return False
    return True
