"""What a session has seen: ``{epoch, shard: revision}``, merged by maximum. The same bytes as the server's and the Rust
client's.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping
from dataclasses import dataclass, field

#: First byte of an encoded token, so that it can change.
_FORMAT = 1
_SHARDS_MAX = 4096
#: Pairs from this number on are not shards: they tell a node where a watch starts.
_HINTS = 2560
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

    def encode(self) -> bytes:
        out = bytearray([_FORMAT])
        _put(out, self.epoch)
        for number, revision in sorted({**self.seen, **self._hints}.items()):
            _put(out, number)
            _put(out, revision)
        return bytes(out)

    @classmethod
    def decode(cls, data: bytes) -> Token:
        """No bytes are a token that has seen nothing."""
        if not data:
            return cls()
        numbers = _numbers(data[1:])
        if data[0] != _FORMAT or len(numbers) % 2 == 0:
            raise InvalidToken("invalid session token")
        epoch, shards, revisions = numbers[0], numbers[1::2], numbers[2::2]
        if len(set(shards)) < len(shards) or any(shard >= _SHARDS_MAX for shard in shards):
            raise InvalidToken("invalid session token")
        pairs = list(zip(shards, revisions))
        seen = {shard: revision for shard, revision in pairs if shard < _HINTS}
        hints = {number: revision for number, revision in pairs if _HINTS <= number < _NEAR_CACHE_MARK}
        return cls(epoch, seen, hints)

    def export(self) -> str:
        """As text that fits a header, a cookie or a message."""
        return base64.urlsafe_b64encode(self.encode()).rstrip(b"=").decode()

    @classmethod
    def parse(cls, text: str) -> Token:
        try:
            return cls.decode(base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True))
        except binascii.Error:
            raise InvalidToken("invalid session token") from None


def _covers(one: Mapping[int, int], other: Mapping[int, int]) -> bool:
    return all(one.get(number, 0) >= revision for number, revision in other.items())


def _maxima(one: Mapping[int, int], other: Mapping[int, int]) -> dict[int, int]:
    return {number: max(one.get(number, 0), other.get(number, 0)) for number in one.keys() | other.keys()}


def _put(out: bytearray, number: int) -> None:
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)


def _numbers(data: bytes) -> list[int]:
    """Protobuf's varints: seven bits a byte, the lowest first; the last byte of each has its high bit unset."""
    numbers = []
    number = shift = 0
    for byte in data:
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            numbers.append(number)
            number = shift = 0
    if shift or any(number >= 1 << 64 for number in numbers):
        raise InvalidToken("invalid session token")
    return numbers
