"""Maps keys to shards, and parses the response metadata in which a node names each shard's leader and holders."""

from __future__ import annotations

from binascii import crc_hqx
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

#: A holder is one digit of URL-safe base64: its index among the addresses.
_DIGITS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_SLOTS = 4096
_REDIS_SLOTS = 16384
_RULES = ("whole_key", "hash_tags", "redis")
#: The start of a key outside Redis database 0. The database's number follows in one byte.
_DATABASE_MARKER = b"\xff\xffhfdb\xff"


@dataclass(frozen=True)
class Layout:
    """How a cluster assigns keys to shards."""

    shards: int
    uses_hash_tags: bool
    #: The slots are those of Redis Cluster, in contiguous ranges over shards 1 and up.
    has_redis_slots: bool = False

    def shard_of(self, key: bytes) -> int:
        if self.has_redis_slots and key.startswith(_DATABASE_MARKER):
            key = key[len(_DATABASE_MARKER) + 1 :]
        if self.uses_hash_tags:
            tag, closed, _ = key.partition(b"{")[2].partition(b"}")
            if tag and closed:
                key = tag
        if self.has_redis_slots and self.shards > 1:
            return 1 + crc_hqx(key, 0) % _REDIS_SLOTS * (self.shards - 1) // _REDIS_SLOTS
        return xxh3_64_intdigest(key) % _SLOTS % self.shards


@dataclass(frozen=True)
class ShardLeaders:
    layout: Layout
    #: The client address of each shard's leader, or None if the node does not know it.
    addresses: tuple[str | None, ...]
    #: With placement, the client addresses of each shard's holders, nearest to the reporting node first.
    holders: tuple[tuple[str, ...], ...] = ()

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
        layout = Layout(len(indexes), parts[0] != "whole_key", parts[0] == "redis")
        return cls(layout, tuple(map(named.get, indexes)), _parse_holders(parts, len(indexes)))


def _parse_holders(parts: list[str], shards: int) -> tuple[tuple[str, ...], ...]:
    """Returns nothing if the holders are missing or cannot be read."""
    lists = parts[3].split(",") if len(parts) > 3 else []
    named = {digit: address for digit, address in zip(_DIGITS, parts[1].split(",")) if address}
    if len(lists) != shards or not named.keys() >= set("".join(lists)):
        return ()
    return tuple(tuple(named[digit] for digit in digits) for digits in lists)


def routing_key(request: Message) -> bytes | None:
    """Returns the key whose shard takes a request, or None for one about a tag, a prefix or several keys."""
    if not isinstance(request, txn_pb2.TxnRequest):
        return getattr(request, "key", None) or None
    # With several shards, all keys of a transaction share a slot.
    if request.compare:
        return request.compare[0].key
    ops = request.then or request.otherwise
    kind = ops[0].WhichOneof("op") if ops else None
    return routing_key(getattr(ops[0], kind)) if kind else None
