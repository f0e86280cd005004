"""A client's Exchange connections and its near cache, and the attempts that they carry."""

from __future__ import annotations

import math
import os

from google.protobuf.message import Message

from .. import status
from ..attempt import Attempt
from ..fork import LOCK
from ..near.options import NearCache
from ..near.store import NearStore
from ..route import Node, Routes
from ..security import Wiring
from ..waiting import Waiting
from .pool import Pool
from .sent import BULK, TRACKED, Sent

#: How often one attempt is sent: again if its value is large, and again if the node has closed an idle connection.
_SENDS_MAX = 3
_POLL_SECONDS = 0.001


class Exchanges:
    def __init__(self, wiring: Wiring, waiting: Waiting, routes: Routes, near_cache: NearCache | None) -> None:
        self._wiring = wiring
        self._waiting = waiting
        self._routes = routes
        self._near_cache = near_cache
        self.renew()

    def renew(self) -> None:
        """Starts over without closing anything, as a forked child must."""
        self.near = NearStore(self._near_cache) if self._near_cache else None
        #: By address. Replaced as a whole, so readers need no lock.
        self._pools: dict[str, Pool] = {}
        #: Set last and checked first, so that no other thread of a child takes the parent's pools for its own.
        self._pid = os.getpid()

    def send(self, node: Node, lane: int, field: str, request: Message, timeout: float) -> Sent | None:
        """Sends a call if a connection is ready for it."""
        pool = self._pools.get(node.address) if os.getpid() == self._pid else None
        if pool is None or pool.generation != node.generation:
            return None
        return pool.send(self._waiting.event_loop(), lane, field, request, timeout)

    async def carry(self, attempt: Attempt, lane: int, field: str, request: Message, is_mutation: bool) -> Sent | None:
        """Sends the attempt unless that has happened, and waits for its success. Raises `Error`.

        Returns None if it must be a unary call.
        """
        sent = attempt.sent
        for _ in range(_SENDS_MAX):
            sent = sent or await self._send_or_open(attempt, lane, field, request)
            if sent is None:
                break
            await _finish(sent, attempt, is_mutation)
            if sent.response is not None:
                return sent
            if error := sent.error(is_mutation):
                raise error
            if sent.is_large:
                lane |= BULK
            sent = None
        return None

    def close(self) -> None:
        pools, self._pools = self._pools, {}
        if os.getpid() == self._pid:
            for pool in pools.values():
                pool.close()

    async def _send_or_open(self, attempt: Attempt, lane: int, field: str, request: Message) -> Sent | None:
        pool, loop, timer = self._pool(attempt), self._waiting.event_loop(), attempt.timer
        if loop and not lane & TRACKED:
            pool.attach(loop, lane)
        if sent := pool.send(loop, lane, field, request, timer.left()):
            return sent
        if not lane & TRACKED:
            # A connection is not worth opening to a node that may be failing, or for a process's only call.
            if attempt.connection.delivered_at > -math.inf:
                pool.open(lane, is_for_caller=loop is None)
            return None
        pool.open(lane)
        while pool.is_opening(lane) and attempt.age < attempt.check_interval / 2:
            await self._waiting.sleep(_POLL_SECONDS)
        return pool.send(loop, lane, field, request, timer.left())

    def _pool(self, attempt: Attempt) -> Pool:
        if os.getpid() != self._pid:
            # Some servers, such as uWSGI, fork without running Python's hooks.
            self.renew()
        node, routes = attempt.node, self._routes
        pool = self._pools.get(node.address)
        if pool and pool.generation == node.generation and pool.node() is node:
            return pool

        def learn_leaders(text: str) -> None:
            if leaders := status.parse_shard_leaders(text):
                routes.learn_shard_leaders(leaders)

        is_intercepted = self._waiting.is_intercepted(attempt.connection)
        new = Pool(node, self._wiring, self.near, self._waiting.signal, learn_leaders, is_intercepted)
        with LOCK:
            previous = self._pools
            current = previous.get(node.address)
            if current and current is not pool:
                return current
            # Former members and leaders take their connections with them.
            pools = self._pools = {**{at: kept for at, kept in previous.items() if kept.node()}, node.address: new}
        for address, old in previous.items():
            if pools.get(address) is not old:
                old.close()
        return new


async def _finish(sent: Sent, attempt: Attempt, is_mutation: bool) -> None:
    """Waits until the call is done. Raises `Deadline` if the attempt runs out of time or is cancelled."""
    try:
        attempt.use(sent)
        while not sent.is_done:
            if attempt.is_cancelled or not (left := attempt.timer.left()):
                raise status.timed_out(is_mutation)
            await sent.wait(min(left, sent.poll_seconds))
    finally:
        sent.abandon()
        attempt.use(None)
