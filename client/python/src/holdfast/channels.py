"""The gRPC channel to each node. A channel is replaced when its node asks for a new connection.

A replaced channel is dropped, not closed: the calls and watches on it run to their end, and then gRPC frees it.
"""

from __future__ import annotations

import math
import weakref
from typing import TYPE_CHECKING, Any, Callable, Protocol

from .contract import Method, serialize
from .fork import LOCK
from .route import Node

if TYPE_CHECKING:
    from .attempt import Attempt
    from .waiting import Probe


class Line(Protocol):
    """The Exchange connection that carries an attempt. Its members mean what those of `Connection` do."""

    @property
    def delivered_at(self) -> float: ...

    def is_receiving(self) -> bool: ...

    def ping(self) -> Probe: ...


class Connection:
    def __init__(self, node: Node, generation: int, channel: Any) -> None:
        self.node = weakref.ref(node)
        self.generation = generation
        self.channel = channel
        #: When a call last succeeded on it.
        self.delivered_at = -math.inf
        #: The attempts that await their response on it.
        self.attempts: set[Attempt] = set()
        self._streams: dict[Method, Any] = {}

    def is_receiving(self) -> bool:
        """Returns whether a response has begun to arrive, behind which all later ones queue."""
        # Other threads change the set.
        return any(attempt.has_begun() for attempt in self.attempts.copy())

    def stream(self, method: Method) -> Any:
        """Returns the method as one with a streamed response. A unary method is the same on the wire, but gRPC would
        report its headers only with the whole response, so a slow transfer would look like a silent node.
        """
        call = self._streams.get(method)
        if call is None:
            call = self._streams[method] = self.channel.unary_stream(method.path, serialize, method.parse)
        return call


class Channels:
    def __init__(self) -> None:
        #: By address, and by whether the connection is for watches. Replaced as a whole, so readers need no lock.
        self._connections: dict[tuple[str, bool], Connection] = {}

    def to(self, node: Node, open_channel: Callable[[Node], Any]) -> Connection:
        """Returns the node's current connection. `open_channel` runs under the process's lock."""
        key = (node.address, node.for_watches)
        found = self._connections.get(key)
        if found and found.generation == node.generation:
            return found
        with LOCK:
            # This variable delays freeing the dropped channels, which can block, until the lock is released.
            previous, generation = self._connections, node.generation
            found = previous.get(key)
            if not (found and found.generation == generation):
                found = Connection(node, generation, open_channel(node))
                # Former members and leaders take their channels with them.
                self._connections = {**{at: kept for at, kept in previous.items() if kept.node()}, key: found}
        return found

    def all(self) -> list[Any]:
        return [connection.channel for connection in self._connections.values()]
