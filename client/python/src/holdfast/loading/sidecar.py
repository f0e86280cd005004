"""Sends requests from threads of their own, so that they continue while the caller's event loop is blocked or gone.

The requests use the client's routes, but separate blocking connections, which are opened on first use.
"""

from __future__ import annotations

import copy
import logging
import os
import time
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Callable, TypeVar

from ..alarms import Alarms
from ..deadline import Timer
from ..native_thread import start_native_thread
from ..security import Wiring
from ..threads import Threads

if TYPE_CHECKING:
    from ..handle import Handle

H = TypeVar("H", bound="Handle")

_log = logging.getLogger("holdfast")

_POLL_SECONDS = 0.005
#: How long a fork waits for the requests in flight.
_FORK_SECONDS = 1.0

#: The requests in flight, of all clients.
_requests: set[object] = set()
#: Has an item for each fork in progress.
_forks: list[None] = []


class Sidecar:
    def __init__(self, wiring: Wiring) -> None:
        self._wiring = wiring
        self._threads = Threads(wiring)
        self._alarms = Alarms(start_native_thread)

    def later(self, delay: float, client: H, work: Callable[[H], Awaitable[None]]) -> Callable[[], object]:
        """Runs `work` after `delay` seconds, with a blocking copy of `client`. Returns a function that calls it off.

        One thread keeps the time for all work, so work that is called off costs no thread.
        """

        async def run() -> None:
            _begin_request(run)
            try:
                await work(self._blocking(client))
            except Exception:
                _log.exception("a background request failed")
            finally:
                _requests.discard(run)

        return self._alarms.set(delay, run)

    def renew(self) -> None:
        """Forgets the parent's connections and scheduled work, in a forked child."""
        self._threads.renew()
        self._alarms = Alarms(start_native_thread)

    def close(self) -> None:
        """Drops the connections. gRPC frees them once their requests have ended."""
        self._threads = Threads(self._wiring)

    def _blocking(self, client: H) -> H:
        client = copy.copy(client)
        shared = client._shared = copy.copy(client._shared)
        shared.waiting, shared.routes = self._threads, shared.routes.passive()
        shared.uses_exchange = False
        return client


def _begin_request(request: object) -> None:
    # In this order, a fork either sees the request or is seen by it.
    _requests.add(request)
    while _forks:
        _requests.discard(request)
        time.sleep(_POLL_SECONDS)
        _requests.add(request)


def _before_fork() -> None:
    """Holds back requests, because a child can crash if it is forked while a thread is inside gRPC."""
    _forks.append(None)
    limit = Timer(_FORK_SECONDS)
    while _requests and limit.left():
        time.sleep(_POLL_SECONDS)


def _in_child() -> None:
    _forks.clear()
    _requests.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_forks.pop, after_in_child=_in_child)
