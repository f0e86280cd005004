"""What a session has seen: ``{epoch, shard: revision}``, merged by maximum. The same bytes as the server's and the Rust
client's.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from .varint import varint

#: First byte of an encoded token, so that it can change.
_FORMAT = 1
_SHARDS_MAX = 4096
#: Pairs from this number on are not shards: they tell a node where a watch starts.
HINTS = 2560
#: Nodes use the hints from this number on only for watches.
WATCH_ONLY_HINTS = 3072
#: Ends some stored tokens of watches, and must not spread to a session.
_NEAR_CACHE_MARK = 4095


class InvalidToken(ValueError):
    """The token is not one of ours."""


@dataclass(frozen=True)
class Token:
    """From an answer. It can be handed on, and watched after; what is in it is the cluster's."""

    epoch: int = 0
    seen: Mapping[int, int] = field(default_factory=dict)
    _hints: Mapping[int, int] = field(default_factory=dict, repr=False, compare=False)

    def __bool__(self) -> bool:
        """Whether it has seen anything."""
        return bool(self.seen)

    def merge(self, other: Token) -> Token:
        """With what another token has seen. A later epoch replaces an earlier one: revisions of different epochs do not
        compare.
        """
        if other.epoch != self.epoch:
            return max(self, other, key=lambda token: token.epoch)
        if _covers(self.seen, other.seen) and _covers(self._hints, other._hints):
            return self
        return Token(self.epoch, _maxima(self.seen, other.seen), _maxima(self._hints, other._hints))

    def pairs(self) -> list[tuple[int, int]]:
        """Returns the shards and hints with their revisions, as they are encoded."""
        return sorted([*self.seen.items(), *self._hints.items()])

    @classmethod
    def of_pairs(cls, epoch: int, pairs: Iterable[tuple[int, int]]) -> Token:
        seen: dict[int, int] = {}
        hints: dict[int, int] = {}
        for number, revision in pairs:
            (seen if number < HINTS else hints)[number] = revision
        return cls(epoch, seen, hints)

    def encode(self) -> bytes:
        return encode_epoch(self.epoch) + b"".join(encode_pair(*pair) for pair in self.pairs())

    @classmethod
    def decode(cls, data: bytes) -> Token:
        """No bytes are a token that has seen nothing."""
        return cls.of_pairs(*decode_pairs(data))

    def export(self) -> str:
        """As text that fits a header, a cookie or a message."""
        return base64.urlsafe_b64encode(self.encode()).rstrip(b"=").decode()

    @classmethod
    def parse(cls, text: str) -> Token:
        try:
            return cls.decode(base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True))
        except binascii.Error:
            raise InvalidToken("invalid session token") from None


def encode_epoch(epoch: int) -> bytes:
    """Returns the start of a token. Its pairs follow, sorted by number."""
    return bytes([_FORMAT]) + varint(epoch)


def encode_pair(number: int, revision: int) -> bytes:
    return varint(number) + varint(revision)


def decode_pairs(data: bytes) -> tuple[int, Iterable[tuple[int, int]]]:
    """Returns a token's epoch and pairs."""
    if not data:
        return 0, ()
    numbers = _numbers(data[1:])
    pairs = dict(zip(numbers[1::2], numbers[2::2]))
    if data[0] != _FORMAT or len(numbers) != 1 + 2 * len(pairs) or (pairs and max(pairs) >= _SHARDS_MAX):
        raise InvalidToken("invalid session token")
    pairs.pop(_NEAR_CACHE_MARK, None)
    return numbers[0], pairs.items()


def _covers(one: Mapping[int, int], other: Mapping[int, int]) -> bool:
    return all(one.get(number, 0) >= revision for number, revision in other.items())


def _maxima(one: Mapping[int, int], other: Mapping[int, int]) -> dict[int, int]:
    return {number: max(one.get(number, 0), other.get(number, 0)) for number in one.keys() | other.keys()}


def _numbers(data: bytes) -> list[int]:
    """Decodes a sequence of varints."""
    numbers = []
    number = shift = 0
    for byte in data:
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            numbers.append(number)
            number = shift = 0
    if shift or (numbers and max(numbers) >= 1 << 64):
        raise InvalidToken("invalid session token")
    return numbers
