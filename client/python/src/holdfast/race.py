"""Finds a responsive node by racing staggered probes, like Happy Eyeballs (RFC 8305).

Only probes race. The call itself is then sent to one node, so this is safe for writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Iterable
from typing import Callable

import grpc

from .deadline import Timer
from .error import Connect
from .route import Node, Probe
from .status import unreachable

#: How many seconds the preferred node is tried alone.
_HEAD_START = 0.1
#: The seconds between further probes. This is shorter, because a region's nodes fail together.
_STAGGER = 0.025
#: Probes are polled, because that works alike in threads, greenlets and event loops.
_POLL_FIRST = 0.001
_POLL_MAX = 0.01
#: Any other status came from the peer. The call that follows reports whether the node can serve it.
_NO_RESPONSE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class Race:
    def __init__(self, probe: Callable[[Node], Probe], sleep: Callable[[float], Awaitable[None]]) -> None:
        self._probe = probe
        self._sleep = sleep
        self._pending: dict[Node, Probe] = {}
        #: The nodes that failed or ran out of time.
        self.failed: list[tuple[Node, Connect]] = []

    async def run(self, nodes: Iterable[Node], limit: float) -> Node | None:
        """Returns the first node to respond within `limit` seconds. `nodes` is in order of preference."""
        waiting = deque(nodes)
        timer, stagger, poll = Timer(limit), Timer(0), _POLL_FIRST
        try:
            while (waiting or self._pending) and timer.left():
                if waiting and not (self._pending and stagger.left()):
                    node = waiting.popleft()
                    self._pending[node] = self._probe(node)
                    stagger = Timer(min(_HEAD_START if len(self._pending) == 1 else _STAGGER, limit / 4))
                await self._sleep(min(poll, timer.left()))
                poll = min(poll * 1.2, _POLL_MAX)
                if winner := self._collect():
                    winner.answered()
                    return winner
            for node in self._pending:
                self._fail(node, f"no connection within {limit:g} s")
            return None
        finally:
            for node, probe in self._pending.items():
                probe.cancel()
                node.outraced()

    def _collect(self) -> Node | None:
        """Removes finished probes, up to the first one that got a response."""
        for node, probe in list(self._pending.items()):
            if not probe.done():
                continue
            del self._pending[node]
            error = probe.exception()
            if not (isinstance(error, grpc.RpcError) and error.code() in _NO_RESPONSE):
                return node
            self._fail(node, error.details() or error.code().name)
        return None

    def _fail(self, node: Node, why: str) -> None:
        node.rest()
        self.failed.append((node, unreachable(node.address, why)))
