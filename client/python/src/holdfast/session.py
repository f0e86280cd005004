"""What one session has seen, as the token that its reads carry. Knows no network."""

from __future__ import annotations

from collections.abc import Iterable

from .fork import LOCK
from .token import HINTS, WATCH_ONLY_HINTS, Token, decode_pairs, encode_epoch, encode_pair

#: How many tokens and positions a session remembers, so that it need not decode them again.
_REMEMBERED_MAX = 512


class Session:
    """One user's view of the cluster: it never goes backwards."""

    def __init__(self) -> None:
        self._begin(0)

    def _begin(self, epoch: int) -> None:
        #: The positions for which `is_covered_by` is known to be true.
        self.covered_by: set[bytes] = set()
        self._for_read: bytes | None = None
        self._merged: set[bytes] = set()
        self._pairs: dict[int, int] = {}
        #: The encoding of each pair that reads need, sorted by number.
        self._pieces: dict[int, bytes] = {}
        self._epoch = epoch
        #: While this stays the same object, the session forgets nothing.
        self.lineage = object()

    @property
    def token(self) -> Token:
        with LOCK:
            return Token.of_pairs(self._epoch, self._pairs.items())

    def see(self, token: Token) -> None:
        with LOCK:
            self._merge(token.epoch, token.pairs())

    def see_encoded(self, token: bytes) -> None:
        if token not in self._merged:
            epoch, pairs = decode_pairs(token)
            with LOCK:
                self._merge(epoch, pairs)
                _remember(self._merged, token)

    def for_read(self) -> bytes:
        """Returns the part of the token that a read needs. It is encoded once after each change."""
        encoded = self._for_read
        if encoded is None:
            with LOCK:
                pieces = b"".join(self._pieces.values())
                encoded = self._for_read = pieces and encode_epoch(self._epoch) + pieces
        return encoded

    def is_covered_by(self, position: bytes) -> bool:
        """Returns whether the encoded position has reached this session in each shard that it names."""
        epoch, pairs = decode_pairs(position)
        with LOCK:
            seen = self._pairs
            if seen and (epoch != self._epoch or any(revision < seen.get(shard, 0) for shard, revision in pairs)):
                return False
            _remember(self.covered_by, position)
        return True

    def forget_epoch(self, epoch: int) -> None:
        """The token is from before a restore: what it has seen can be seen no more. One that was renewed meanwhile
        stays.
        """
        with LOCK:
            if self._epoch == epoch:
                self._begin(0)

    def _merge(self, epoch: int, pairs: Iterable[tuple[int, int]]) -> None:
        if epoch < self._epoch:
            return
        if epoch > self._epoch:
            self._begin(epoch)
        for number, revision in pairs:
            if revision <= self._pairs.get(number, -1):
                continue
            # The derived state goes first, in case a signal handler raises in between.
            if number < HINTS:
                self.covered_by.clear()
            if number < WATCH_ONLY_HINTS:
                self._for_read = None
                if number in self._pieces:
                    self._pieces[number] = encode_pair(number, revision)
                else:
                    self._pieces = dict(sorted([*self._pieces.items(), (number, encode_pair(number, revision))]))
            self._pairs[number] = revision


def _remember(known: set[bytes], token: bytes) -> None:
    if len(known) >= _REMEMBERED_MAX:
        known.clear()
    known.add(token)
