"""The names of mutations (request ids), and which of them are in flight. All sessions of a client share them: the state
remembers outcomes of so many clients only, and a web server has more users than that. Knows no network.
"""

from __future__ import annotations

import os
from types import TracebackType
from typing import TYPE_CHECKING

from .fork import LOCK
from .v1 import cache_pb2 as v1

if TYPE_CHECKING:
    from typing_extensions import Self

_CLIENT_BYTES = 16
#: So many outcomes of a client the state remembers.
_OUTCOMES_MAX = 1024


def lease_request_id() -> v1.RequestId:
    """Returns an id that names a lease: a repeated request wins the same lease. Nodes keep no outcome for it."""
    return v1.RequestId(client=os.urandom(_CLIENT_BYTES), seq=1)


class Mutations:
    def __init__(self) -> None:
        #: Drawn once per client and process: a child that went on with its parent's would be taken for it, and told the
        #: outcomes of the parent's mutations instead of having its own happen.
        self._client = os.urandom(_CLIENT_BYTES)
        self._next = 1
        #: In the order in which they began, so that the first is the oldest.
        self._in_flight: dict[int, None] = {}

    def begin(self) -> Mutation | None:
        """A name for a new mutation. None while the oldest in flight is a window behind: its outcome would be
        forgotten, and a retry of it could happen twice.
        """
        # Counter and names are under one lock: a number drawn but not yet in flight could be declared done by a
        # neighbour.
        with LOCK:
            seq = self._next
            done_below = next(iter(self._in_flight), seq)
            if seq - done_below >= _OUTCOMES_MAX:
                return None
            self._next += 1
            self._in_flight[seq] = None
        return Mutation(self, v1.RequestId(client=self._client, seq=seq, done_below=done_below))

    def end(self, seq: int) -> None:
        with LOCK:
            self._in_flight.pop(seq, None)


class Mutation:
    """A mutation in flight, with the same name on every try. It ends when its outcome is known or nobody waits for it
    any more.
    """

    def __init__(self, mutations: Mutations, request_id: v1.RequestId) -> None:
        self._mutations = mutations
        self.request_id = request_id

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._mutations.end(self.request_id.seq)
