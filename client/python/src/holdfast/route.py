"""Which node to ask: for reads the last good one, for mutations the leader of the key's shard, once a node has named
it. Knows connections and nothing of requests.

    read     the last good one ─► the next of the endpoints ─► … (round over)
    write    leader ─► as for a read

A node that could not be connected to rests for a while: it is asked only if no other is left. After that, as one that
was only heard of, it is dialled in the background: no call waits for a connection that may not come while another node
could take it.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from typing import Callable, Protocol

from .retry import Kind
from .shards import Layout, ShardLeaders

#: A node rests this long after its first failed connection, in seconds, twice as long after each further one.
_REST_FIRST = 0.25
_REST_MAX = 10.0
#: Leaders named by nodes that are not among the endpoints; shards may have different ones.
_LEARNED_MAX = 8


class Probe(Protocol):
    """A health check in flight: a gRPC future or an asyncio task."""

    def done(self) -> bool: ...

    def exception(self) -> BaseException | None: ...

    def cancel(self) -> bool: ...


class Node:
    """One node as a client knows it."""

    def __init__(self, address: str, is_learned: bool = False) -> None:
        self.address = address
        #: Only heard of: it may be an address that cannot be reached from here.
        self._is_learned = is_learned
        self._is_connected = False
        #: Whether the node has lost a race, so that calls avoid it until it is connected.
        self._was_outraced = False
        self._was_asked = False
        self._failures = 0
        self._rests_until = 0.0

    def answered(self) -> None:
        self._is_connected, self._failures, self._rests_until = True, 0, 0.0

    def asked(self) -> None:
        self._was_asked = True

    def lost(self) -> None:
        self._is_connected = False

    def outraced(self) -> None:
        self._is_connected, self._was_outraced = False, True

    def rest(self) -> None:
        """It could not be connected to, or does not answer."""
        self._is_connected = False
        self._rests_until = time.monotonic() + min(_REST_FIRST * 2 ** min(self._failures, 6), _REST_MAX)
        self._failures += 1

    @property
    def rests(self) -> bool:
        return time.monotonic() < self._rests_until

    @property
    def is_connected(self) -> bool:
        return self._is_connected

    @property
    def is_down(self) -> bool:
        """Whether the node has failed, and has not been connected to since."""
        return self._failures > 0

    @property
    def is_starting_late(self) -> bool:
        """Whether the node lost a race before its first call, and has had no call or failure since."""
        return self._was_outraced and not (self._was_asked or self._failures)

    @property
    def is_at_hand(self) -> bool:
        """Connected, or an endpoint that has never failed."""
        return self._is_connected or not (self._failures or self._is_learned or self._was_outraced)


class _Leaders:
    """The leader of each shard. Without a layout, one leader stands for all keys."""

    def __init__(self, layout: Layout | None = None) -> None:
        self.layout = layout
        self.nodes: list[Node | None] = [None] * (layout.shards if layout else 1)

    def shard_of(self, key: bytes | None) -> int:
        return self.layout.shard_of(key) if self.layout and key else 0


class Routes:
    def __init__(
        self,
        endpoints: Sequence[str],
        follows_leader: bool,
        dial: Callable[[Node], None],
        probe: Callable[[Node], Probe],
    ) -> None:
        """`dial` begins to connect to a node, and tells it when it has; asked again it looks after that."""
        self._endpoints = [Node(address) for address in dict.fromkeys(endpoints)]
        self._preferred = self._endpoints[0]
        #: Whether reads may still return to a first endpoint that is slow to connect. Any failover ends this.
        self._awaits_first = True
        self._follows_leader = follows_leader
        self._dial = dial
        self.probe = probe
        #: Replaced as a whole when the layout changes, so that other threads never index the wrong list.
        self._leaders = _Leaders()
        #: Never changed, only replaced: other threads look at it.
        self._learned: list[Node] = []

    def pick(self, kind: Kind, key: bytes | None, tried: Collection[Node], has_asked: bool) -> Node | None:
        """The next node to ask in this round, or None if the round is over. A resting one only while no other has been
        asked.
        """
        untried = [node for node in self._candidates(kind, key) if node not in tried]
        for node in untried:
            if node.rests:
                continue
            if not node.is_at_hand:
                self._dial(node)
            if node.is_at_hand:
                return node
        awake = (node for node in untried if not node.rests)
        return next(awake, None) or (untried[0] if untried and not has_asked else None)

    def entrants(self, kind: Kind, key: bytes | None, tried: Collection[Node], has_asked: bool) -> list[Node]:
        """Returns the nodes that `pick` could return, in the order in which they should race."""
        nodes = (node for node in self._candidates(kind, key) if node not in tried and not (has_asked and node.rests))
        return sorted(nodes, key=lambda node: (node.rests, node.is_down))

    def has_choice(self, kind: Kind, key: bytes | None) -> bool:
        """Returns whether more than one node could serve the call."""
        return len(self._candidates(kind, key)) > 1

    def has_other(self, kind: Kind, key: bytes | None, tried: Collection[Node]) -> bool:
        """Whether a further node would be asked after those tried."""
        return any(node not in tried and not node.rests for node in self._candidates(kind, key))

    def answered(self, kind: Kind, node: Node) -> None:
        """Reads stay with it; a write to the leader says nothing of where to read."""
        node.answered()
        # A first endpoint that is only slow to connect keeps its place in the order of preference.
        if self._awaits_first and self._preferred.is_starting_late:
            return
        if node in self._endpoints and not (kind is Kind.WRITE and node in self._leaders.nodes):
            self._awaits_first &= node is self._preferred
            self._preferred = node

    def doubt(self, node: Node) -> None:
        """The node took too long: others are asked first from now on."""
        self.not_leader(node)
        # Its neighbours may be silent too, on connections that look open, so reads follow the next response.
        self._awaits_first = False
        if node is self._preferred:
            self.move_on()

    def move_on(self) -> None:
        """The node that was asked last has let go: another one is asked first."""
        self._awaits_first = False
        following = self._endpoints.index(self._preferred) + 1
        self._preferred = self._endpoints[following % len(self._endpoints)]

    def not_leader(self, node: Node) -> None:
        """Forgets a node in every shard, so that a failed node does not cost one failed write per shard."""
        leaders = self._leaders.nodes
        for shard, leader in enumerate(leaders):
            if leader is node:
                leaders[shard] = None

    def learn_leader(self, kind: Kind, key: bytes | None, address: str) -> None:
        """Records the leader that a response named. The shard of a read is not tracked, so its response counts only
        while one leader stands for all keys.
        """
        leaders = self._leaders
        if self._follows_leader and (kind is Kind.WRITE or leaders.layout is None):
            leaders.nodes[leaders.shard_of(key)] = self._node_at(address)

    def learn_shard_leaders(self, reported: ShardLeaders) -> None:
        """Records how keys map to shards, and the leader of each shard."""
        if not self._follows_leader:
            return
        leaders = self._leaders
        if leaders.layout != reported.layout:
            leaders = _Leaders(reported.layout)
        nodes = {address: self._node_at(address) for address in set(reported.addresses) if address}
        for shard, address in enumerate(reported.addresses):
            if address:
                leaders.nodes[shard] = nodes[address]
        self._leaders = leaders

    def _node_at(self, address: str) -> Node:
        for known in (*self._endpoints, *self._learned, *self._leaders.nodes):
            if known and known.address == address:
                return known
        node = Node(address, is_learned=True)
        self._learned = [*self._learned, node][-_LEARNED_MAX:]
        return node

    def _candidates(self, kind: Kind, key: bytes | None) -> list[Node]:
        first = self._endpoints.index(self._preferred)
        nodes = self._endpoints[first:] + self._endpoints[:first]
        leaders = self._leaders
        leader = leaders.nodes[leaders.shard_of(key)] if kind is Kind.WRITE else None
        return nodes if leader is None else [leader, *(node for node in nodes if node is not leader)]
