"""Orders the nodes for a call. Knows connections and nothing of requests.

    read     with placement, the holders of the key's shard ─► as without a key
    write    the leader of the key's shard ─► as without a key
    no key   the members in the client's zone ─► in its region ─► the endpoints ─► the other members

Failures never change this order. A node that fails is passed over for a while, and calls return to it once a
connection that is dialled in the background is ready.
"""

from __future__ import annotations

import copy
import enum
import itertools
import math
import time
from collections.abc import Iterable, Sequence
from typing import Callable, NamedTuple, Protocol

from .deadline import Timer
from .retry import Kind
from .shards import Layout, ShardLeaders

#: Leaders named by nodes that are not among the endpoints; shards may have different ones.
_LEARNED_MAX = 8
#: The seconds for which a node that failed a call is tried last. This doubles with each further failure.
_SET_ASIDE_FIRST = 2.0
_SET_ASIDE_MAX = 60.0
#: The seconds between two dials of a node.
_DIAL_INTERVAL = 0.5
#: An address gets this many new connections in a row, and then one per interval, in seconds. In an outage of the whole
#: cluster every call fails, and the handshakes must not add to it.
_RECONNECT_BURST = 8
_RECONNECT_INTERVAL = 2.0
#: A new connection may be silent for this many seconds. Calls with a shorter timeout must not keep replacing it.
_HANDSHAKE = 1.0
#: The holder list expires after this many seconds, because a direct read returns no list that could update it.
_HOLDERS_LIFETIME = 60.0


class MemberSource(Protocol):
    """Keeps the routes' members current."""

    def is_due(self) -> bool: ...

    async def refresh(self, node: Node, timer: Timer) -> None: ...


class Contact(enum.IntEnum):
    """What the client knows of its connection to a node, best first."""

    CONNECTED = enum.auto()
    #: An endpoint or a near member that no call has tried.
    UNTRIED = enum.auto()
    #: An advertised address, which may be unreachable from here, or a node that responded later than another.
    UNCONFIRMED = enum.auto()
    DOWN = enum.auto()


# Looking up a member of an enum costs as much as a call.
_CONNECTED = Contact.CONNECTED
_WRITE = Kind.WRITE


class _SetAside(NamedTuple):
    since: float
    seconds: float


class Node:
    """One node as a client knows it."""

    def __init__(self, address: str, is_learned: bool = False, for_watches: bool = False) -> None:
        self.address = address
        #: Watches have connections of their own.
        self.for_watches = for_watches
        self.contact = Contact.UNCONFIRMED if is_learned else Contact.UNTRIED
        #: A channel that was opened for an earlier generation takes no more calls.
        self.generation = 0
        self.dial_pause = Timer(0)
        #: When the whole burst of new connections is available again.
        self._reconnects_restored_at = 0.0
        self._reconnected_at = -math.inf
        self._set_aside: dict[Kind, _SetAside] = {}

    @property
    def settles_at(self) -> float:
        """When the node may get further connections again, which is later the more were replaced recently.

        Behind a balancer, each connection is another chance to reach the node that is failing.
        """
        if not self.generation:
            return 0.0
        return self._reconnected_at + (self._reconnects_restored_at - self._reconnected_at) / 4

    def asked(self) -> int:
        """Returns the generation to pass to `reconnect` if the request that is sent now fails."""
        return self.generation

    def answered(self) -> None:
        self.contact = Contact.CONNECTED

    def unreachable(self) -> None:
        self.contact = Contact.DOWN

    def reconnect(self, generation: int, is_silent: bool = False) -> None:
        """Replaces the connection on which a call failed, unless another call already has."""
        now = time.monotonic()
        if is_silent and now - self._reconnected_at < _HANDSHAKE:
            return
        restored_at = max(self._reconnects_restored_at, now) + _RECONNECT_INTERVAL
        if generation == self.generation and restored_at - now <= _RECONNECT_BURST * _RECONNECT_INTERVAL:
            self.generation, self._reconnects_restored_at = generation + 1, restored_at
            self._reconnected_at = now

    def set_aside(self, kind: Kind) -> None:
        """Puts the node last for calls of this kind. A node without a leader, for example, still serves reads."""
        seconds = _SET_ASIDE_FIRST
        if last := self._set_aside.get(kind):
            # Calls that fail together count once.
            seconds = last.seconds if self.aside_since(kind) else min(last.seconds * 2, _SET_ASIDE_MAX)
        self._set_aside[kind] = _SetAside(time.monotonic(), seconds)

    def served(self, kind: Kind) -> None:
        if self._set_aside:
            self._set_aside.pop(kind, None)

    def aside_since(self, kind: Kind) -> float:
        """Returns the time of the failure for which the node is set aside, or 0."""
        last = self._set_aside.get(kind) if self._set_aside else None
        return last.since if last and time.monotonic() < last.since + last.seconds else 0.0


class _Leaders:
    """The leader of each shard. Without a layout, one leader stands for all keys."""

    def __init__(self, layout: Layout | None = None) -> None:
        self.layout = layout
        self.nodes: list[Node | None] = [None] * (layout.shards if layout else 1)

    def shard_of(self, key: bytes | None) -> int:
        return self.layout.shard_of(key) if self.layout and key else 0


class _Holders:
    """The nodes that hold each shard of a cluster with placement."""

    def __init__(self, reported: ShardLeaders, nodes: dict[str, Node]) -> None:
        self.reported = reported
        self.nodes = nodes
        self._shards = [[nodes[address] for address in shard] for shard in reported.holders]
        self._expires_at = time.monotonic() + _HOLDERS_LIFETIME

    @property
    def is_current(self) -> bool:
        return time.monotonic() < self._expires_at

    def of(self, key: bytes) -> list[Node]:
        return self._shards[self.reported.layout.shard_of(key)] if self.is_current else []


class Routes:
    def __init__(
        self, endpoints: Sequence[str], follows_leader: bool, dial: Callable[[Node], None], for_watches: bool = False
    ) -> None:
        """`dial` begins to connect to a node, and records the result in it."""
        self._endpoints = [Node(address, for_watches=for_watches) for address in dict.fromkeys(endpoints)]
        self._for_watches = for_watches
        #: The endpoints and members with their distances, nearest first. Replaced as a whole.
        self._distances = dict.fromkeys(self._endpoints, 0)
        self._nearest = self._endpoints[0]
        self.discovery: MemberSource | None = None
        self._follows_leader = follows_leader
        self._dial = dial
        #: Replaced as a whole when the layout changes, so that other threads never index the wrong list.
        self._leaders = _Leaders()
        self._holders: _Holders | None = None
        #: Never changed, only replaced: other threads look at it.
        self._learned: list[Node] = []

    def passive(self) -> Routes:
        """Returns a snapshot over the same nodes that neither dials nor discovers, for use outside the event loop."""
        routes = copy.copy(self)
        routes._dial, routes.discovery = lambda _: None, None
        return routes

    def candidates(self, kind: Kind, key: bytes | None) -> list[Node]:
        """Returns the nodes in order of preference, with those that are set aside last."""
        distances, leaders, holders = self._distances, self._leaders, self._holders
        first: Sequence[Node | None] = ()
        if kind is Kind.WRITE:
            first = [leaders.nodes[leaders.shard_of(key)]]
        elif holders and key:
            # Equal holders keep the order of the reporting node, which is near the client and lists its nearest first.
            nearest = self._nearest
            first = sorted(holders.of(key), key=lambda node: (distances.get(node, math.inf), node is not nearest))
        nodes = filter(None, dict.fromkeys([*first, *distances]))
        return sorted(nodes, key=lambda node: node.aside_since(kind))

    def ready(self, kind: Kind, key: bytes | None) -> Node | None:
        """Returns the node to ask first, if a call can go there without a probe or a new member list."""
        if self.discovery and self.discovery.is_due():
            return None
        node: Node | None = None
        if kind is _WRITE:
            leaders = self._leaders
            node = leaders.nodes[leaders.shard_of(key)] or self._nearest
        elif not (self._holders and key):
            node = self._nearest
        if node is None or node.contact is not _CONNECTED or node._set_aside:
            nodes = self.candidates(kind, key)
            node = self.pick(nodes) if len(nodes) > 1 else nodes[0]
        return node if node and node.contact is _CONNECTED else None

    def pick(self, nodes: Iterable[Node]) -> Node | None:
        """Returns the first node that is connected or untried. Dials those before it, so that calls return to them."""
        for node in nodes:
            if node.contact > Contact.UNTRIED and not node.dial_pause.left():
                node.dial_pause = Timer(_DIAL_INTERVAL)
                self._dial(node)
            if node.contact <= Contact.UNTRIED:
                return node
        return None

    def is_sole_endpoint(self, node: Node) -> bool:
        """Returns whether the node's address is the only one configured, and so may be a load balancer's."""
        return self._endpoints == [node]

    def common_key(self, keys: Sequence[bytes]) -> bytes | None:
        """Returns the key by which to route a read of several keys. They have one if they share a shard."""
        holders = self._holders
        if not (holders and keys):
            return None
        shard_of = holders.reported.layout.shard_of
        shard = shard_of(keys[0])
        return keys[0] if all(shard_of(key) == shard for key in keys) else None

    def leave(self, kind: Kind, node: Node, generation: int, is_silent: bool) -> None:
        """Steers later calls away from the node behind a connection, which failed where another node may not."""
        node.set_aside(kind)
        # One endpoint may stand for several nodes. An advertised address leads to the same node again, so a new
        # connection only helps to test a silent one.
        if is_silent or node in self._endpoints:
            node.reconnect(generation, is_silent)
        if is_silent:
            node.contact = Contact.UNCONFIRMED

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
        order = {node: position for position, node in enumerate(self._distances)}
        endpoints = [node.address for node in self._endpoints]
        distances: dict[Node, int] = {}
        seen = {""}
        for distance, addresses in enumerate((*near, endpoints, others)):
            fresh = [address for address in dict.fromkeys(addresses) if address not in seen]
            seen.update(fresh)
            # A near member is worth a race. A remote one is dialled in the background once it is needed.
            nodes = [self._known(address) or Node(address, addresses is others, self._for_watches) for address in fresh]
            # Known members keep their order, so that reads stay on their connection.
            nodes.sort(key=lambda node: order.get(node, len(order)))
            distances.update(dict.fromkeys(nodes, distance))
        self._distances, self._nearest = distances, next(iter(distances))

    def _learn_holders(self, reported: ShardLeaders) -> None:
        known = self._holders
        if known and known.is_current and known.reported == reported:
            return
        nodes = {address: self._node_at(address) for address in set(itertools.chain(*reported.holders))}
        self._holders = _Holders(reported, nodes) if nodes else None

    def _known(self, address: str) -> Node | None:
        holders = self._holders
        held = holders.nodes.values() if holders else ()
        nodes = itertools.chain(self._endpoints, self._distances, self._learned, self._leaders.nodes, held)
        return next((node for node in nodes if node and node.address == address), None)

    def _node_at(self, address: str) -> Node:
        if known := self._known(address):
            return known
        node = Node(address, is_learned=True)
        self._learned = [*self._learned, node][-_LEARNED_MAX:]
        return node
