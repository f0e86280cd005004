"""Which node to ask: for reads the last good one, for mutations the leader of the key's shard, once a node has named
it. Knows connections and nothing of requests.

    read     with placement, the holders of the key's shard ─► as without a key
    write    leader ─► as without a key
    no key   the last good one ─► the next of the endpoints ─► … (round over)

With discovery, the members in the client's zone and then its region come before the endpoints, and the others after.

A node that could not be connected to rests for a while: it is asked only if no other is left. After that, as one that
was only heard of, it is dialled in the background: no call waits for a connection that may not come while another node
could take it.

One address may stand for several nodes. After a failure that may be the node's own, the address therefore gets a new
connection, and calls of the same kind try other addresses first.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Collection, Sequence
from typing import Callable, NamedTuple, Protocol

from .deadline import Timer
from .retry import Kind
from .shards import Layout, ShardLeaders

#: A node rests this long after its first failed connection, in seconds, twice as long after each further one.
_REST_FIRST = 0.25
_REST_MAX = 10.0
#: Leaders named by nodes that are not among the endpoints; shards may have different ones.
_LEARNED_MAX = 8
#: The seconds for which a node that failed a call is tried last. This doubles with each further failure.
_AVOID_FIRST = 2.0
_AVOID_MAX = 60.0
#: An address gets this many new connections in a row, and then one per interval, in seconds. In an outage of the whole
#: cluster every call fails, and the handshakes must not add to it.
_RECONNECT_BURST = 8
_RECONNECT_INTERVAL = 2.0
#: A new connection may be silent for this many seconds. Calls with a shorter timeout must not keep replacing it.
_HANDSHAKE = 1.0
#: The holder list expires after this many seconds, because a direct read returns no list that could update it.
_HOLDERS_LIFETIME = 60.0


class Probe(Protocol):
    """A health check in flight: a gRPC future or an asyncio task."""

    def done(self) -> bool: ...

    def exception(self) -> BaseException | None: ...

    def cancel(self) -> bool: ...


class MemberSource(Protocol):
    """Keeps the routes' members current."""

    def is_due(self) -> bool: ...

    async def refresh(self, node: Node, timer: Timer) -> None: ...


class _Avoidance(NamedTuple):
    since: float
    seconds: float


class Node:
    """One node as a client knows it."""

    def __init__(self, address: str, is_learned: bool = False, for_watches: bool = False) -> None:
        self.address = address
        #: Watches have connections of their own.
        self.for_watches = for_watches
        #: A channel that was opened for an earlier generation takes no more calls.
        self.generation = 0
        #: When the whole burst of new connections is available again.
        self._reconnects_restored_at = 0.0
        self._reconnected_at = -math.inf
        self._avoided: dict[Kind, _Avoidance] = {}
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

    def reconnect(self, generation: int, is_silent: bool = False) -> None:
        """Replaces the connection on which a call failed, unless another call already has."""
        now = time.monotonic()
        if is_silent and now - self._reconnected_at < _HANDSHAKE:
            return
        restored_at = max(self._reconnects_restored_at, now) + _RECONNECT_INTERVAL
        if generation == self.generation and restored_at - now <= _RECONNECT_BURST * _RECONNECT_INTERVAL:
            self.generation, self._reconnects_restored_at = generation + 1, restored_at
            self._reconnected_at = now

    def avoid(self, kind: Kind) -> None:
        """Puts the node last for calls of this kind. A node without a leader, for example, still serves reads."""
        seconds = _AVOID_FIRST
        if last := self._avoided.get(kind):
            # Calls that fail together count once.
            seconds = last.seconds if self.avoided_since(kind) else min(last.seconds * 2, _AVOID_MAX)
        self._avoided[kind] = _Avoidance(time.monotonic(), seconds)

    def served(self, kind: Kind) -> None:
        self._avoided.pop(kind, None)

    def avoided_since(self, kind: Kind) -> float:
        """Returns the time of the failure for which the node is avoided, or 0."""
        last = self._avoided.get(kind) if self._avoided else None
        return last.since if last and time.monotonic() < last.since + last.seconds else 0.0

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


#: A holder's distance, and whether it is not the preferred node.
_Rank = tuple[int, bool]


class _Holders:
    """The nodes that hold each shard of a cluster with placement, nearest first."""

    def __init__(self, reported: ShardLeaders, nodes: dict[str, Node], rank: Callable[[Node], _Rank]) -> None:
        self.reported = reported
        self.nodes = nodes
        # Equal holders keep the order of the reporting node, which is near the client and lists its nearest first.
        self._shards = [sorted((nodes[address] for address in shard), key=rank) for shard in reported.holders]
        self._expires_at = time.monotonic() + _HOLDERS_LIFETIME

    @property
    def is_current(self) -> bool:
        return time.monotonic() < self._expires_at

    def of(self, key: bytes) -> list[Node]:
        return self._shards[self.reported.layout.shard_of(key)] if self.is_current else []


class Routes:
    def __init__(
        self,
        endpoints: Sequence[str],
        follows_leader: bool,
        dial: Callable[[Node], None],
        probe: Callable[[Node], Probe],
        for_watches: bool = False,
    ) -> None:
        """`dial` begins to connect to a node, and tells it when it has; asked again it looks after that."""
        self._endpoints = [Node(address, for_watches=for_watches) for address in dict.fromkeys(endpoints)]
        self._for_watches = for_watches
        #: The nodes for reads, grouped by distance, nearest first. Replaced as a whole.
        self._groups = [self._endpoints]
        self.discovery: MemberSource | None = None
        self._preferred = self._endpoints[0]
        #: Whether reads may still return to a first endpoint that is slow to connect. Any failover ends this.
        self._awaits_first = True
        self._follows_leader = follows_leader
        self._dial = dial
        self.probe = probe
        #: Replaced as a whole when the layout changes, so that other threads never index the wrong list.
        self._leaders = _Leaders()
        self._holders: _Holders | None = None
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

    def is_sole_endpoint(self, node: Node) -> bool:
        """Returns whether the node's address is the only one configured, and so may be a load balancer's."""
        return self._endpoints == [node]

    def has_other(self, kind: Kind, key: bytes | None, tried: Collection[Node]) -> bool:
        """Whether a further node would be asked after those tried."""
        return any(node not in tried and not node.rests for node in self._candidates(kind, key))

    def common_key(self, keys: Sequence[bytes]) -> bytes | None:
        """Returns the key by which to route a read of several keys. They have one if they share a shard."""
        holders = self._holders
        if not (holders and keys):
            return None
        shard_of = holders.reported.layout.shard_of
        shard = shard_of(keys[0])
        return keys[0] if all(shard_of(key) == shard for key in keys) else None

    def answered(self, kind: Kind, node: Node, key: bytes | None = None) -> None:
        """Reads stay with it; a call to a shard's leader or holder says nothing of where other reads should go."""
        node.answered()
        if node in self._holders_of(kind, key):
            return
        # A first endpoint that is only slow to connect keeps its place in the order of preference.
        if self._awaits_first and self._preferred.is_starting_late:
            return
        if any(node in group for group in self._groups) and not (kind is Kind.WRITE and node in self._leaders.nodes):
            self._awaits_first &= node is self._preferred
            self._preferred = node

    def doubt(self, node: Node) -> None:
        """The node took too long: others are asked first from now on."""
        self.not_leader(node)
        # Its neighbours may be silent too, on connections that look open, so reads follow the next response.
        self._awaits_first = False
        if node is self._preferred:
            self.move_on()

    def leave(self, kind: Kind, node: Node, generation: int, is_silent: bool) -> None:
        """Steers later calls away from the node behind a connection, which failed where another node may not."""
        node.avoid(kind)
        # An advertised address leads to the same node again, so a new connection only helps to test a silent one.
        if is_silent or node in self._endpoints:
            node.reconnect(generation, is_silent)
        if is_silent:
            node.lost()

    def move_on(self) -> None:
        """The node that was asked last has let go: another one is asked first."""
        self._awaits_first = False
        preferred, groups = self._preferred, self._groups
        group = next((group for group in groups if preferred in group), None)
        if group:
            self._preferred = group[(group.index(preferred) + 1) % len(group)]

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
        """Records how keys map to shards, and the leader and holders of each shard."""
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
        self._learn_holders(reported)

    def learn_members(self, near: Sequence[Sequence[str]], others: Sequence[str]) -> None:
        """Replaces the members. `near` holds the addresses to prefer to the endpoints, grouped by distance."""
        order = {node: position for position, node in enumerate(itertools.chain(*self._groups))}
        seen: set[str] = set()
        groups = []
        for addresses in (*near, [node.address for node in self._endpoints], others):
            fresh = [address for address in dict.fromkeys(addresses) if address and address not in seen]
            seen.update(fresh)
            # A near member is worth a race. A remote one is dialled in the background once it is needed.
            is_learned = addresses is others
            nodes = [self._known(address) or Node(address, is_learned, self._for_watches) for address in fresh]
            # Known members keep their order, so that reads stay on their connection.
            groups.append(sorted(nodes, key=lambda node: order.get(node, len(order))))
        self._groups = [group for group in groups if group]

    def _learn_holders(self, reported: ShardLeaders) -> None:
        known = self._holders
        if known and known.is_current and known.reported == reported:
            return
        groups, preferred = self._groups, self._preferred
        distances = {node: distance for distance, group in enumerate(groups) for node in group}
        nodes = {address: self._node_at(address) for address in set(itertools.chain(*reported.holders))}

        def rank(node: Node) -> _Rank:
            return distances.get(node, len(groups)), node is not preferred

        self._holders = _Holders(reported, nodes, rank) if nodes else None

    def _holders_of(self, kind: Kind, key: bytes | None) -> list[Node]:
        holders = self._holders
        return holders.of(key) if holders and key and kind is Kind.READ else []

    def _known(self, address: str) -> Node | None:
        holders = self._holders
        held = holders.nodes.values() if holders else ()
        nodes = itertools.chain(self._endpoints, *self._groups, self._learned, self._leaders.nodes, held)
        return next((node for node in nodes if node and node.address == address), None)

    def _node_at(self, address: str) -> Node:
        if known := self._known(address):
            return known
        node = Node(address, is_learned=True)
        self._learned = [*self._learned, node][-_LEARNED_MAX:]
        return node

    def _candidates(self, kind: Kind, key: bytes | None) -> list[Node]:
        preferred = self._preferred
        nodes: list[Node] = []
        for group in self._groups:
            first = group.index(preferred) if preferred in group else 0
            nodes += group[first:] + group[:first]
        leaders = self._leaders
        leader = leaders.nodes[leaders.shard_of(key)] if kind is Kind.WRITE else None
        if leader is not None:
            nodes = [leader, *(node for node in nodes if node is not leader)]
        elif holders := self._holders_of(kind, key):
            nodes = [*holders, *(node for node in nodes if node not in holders)]
        nodes.sort(key=lambda node: node.avoided_since(kind))
        return nodes
