"""Maps keys to shards, and parses the response metadata in which a node names each shard's leader."""

from __future__ import annotations

from dataclasses import dataclass

from google.protobuf.message import Message

from .v1 import txn_pb2

try:
    from xxhash import xxh3_64_intdigest
except ImportError:
    # The package requires xxhash, but a vendored copy may lack it. The client then follows a single leader.
    _CAN_HASH = False
else:
    _CAN_HASH = True

_SLOTS = 4096
_RULES = ("whole_key", "hash_tags")


@dataclass(frozen=True)
class Layout:
    """How a cluster assigns keys to shards."""

    shards: int
    uses_hash_tags: bool

    def shard_of(self, key: bytes) -> int:
        if self.uses_hash_tags:
            tag, closed, _ = key.partition(b"{")[2].partition(b"}")
            if tag and closed:
                key = tag
        return xxh3_64_intdigest(key) % _SLOTS % self.shards


@dataclass(frozen=True)
class ShardLeaders:
    layout: Layout
    #: The client address of each shard's leader, or None if the node does not know it.
    addresses: tuple[str | None, ...]

    @classmethod
    def parse(cls, text: str) -> ShardLeaders | None:
        """Parses `holdfast-shard-leaders`. Returns None if the text is malformed or names an unknown rule."""
        parts = text.split(";")
        if not _CAN_HASH or len(parts) < 3 or parts[0] not in _RULES:
            return None
        named = {str(index): address for index, address in enumerate(parts[1].split(",")) if address}
        indexes = parts[2].split(",")
        if len(indexes) > _SLOTS or any(index and index not in named for index in indexes):
            return None
        return cls(Layout(len(indexes), parts[0] == "hash_tags"), tuple(map(named.get, indexes)))


def routing_key(request: Message) -> bytes | None:
    """Returns the key whose shard takes a write, or None for a write to a tag, a prefix or all keys."""
    if not isinstance(request, txn_pb2.TxnRequest):
        return getattr(request, "key", None) or None
    # With several shards, all keys of a transaction share a slot.
    if request.compare:
        return request.compare[0].key
    ops = request.then or request.otherwise
    kind = ops[0].WhichOneof("op") if ops else None
    return routing_key(getattr(ops[0], kind)) if kind else None
