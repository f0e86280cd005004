"""What one stream has delivered to the near cache, and how recently it proved those entries current."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from ..contract import BATCH_KEYS_MAX
from ..v1 import cache_pb2 as v1
from .entry import NearEntry

if TYPE_CHECKING:
    from .store import NearStore

_SYNCS_PER_STALENESS = 4
_SYNC_SECONDS_MIN = 0.005
#: The hits that may await their report. Further ones are reported when they recur.
_UNREPORTED_MAX = 64 * BATCH_KEYS_MAX
_UNPROVEN = (-math.inf, b"")


class Tracking:
    def __init__(self, store: NearStore) -> None:
        self.sync_interval = max(store.max_staleness / _SYNCS_PER_STALENESS, _SYNC_SECONDS_MIN)
        #: The keys of this stream's entries.
        self.keys: set[bytes] = set()
        #: The time up to which the entries reflect every write, and the encoded position. Replaced as a whole.
        self.proof = _UNPROVEN
        self._store = store
        #: When the latest answered call was sent.
        self._asked_at = -math.inf
        self._unreported: deque[bytes] = deque()
        self._is_closed = False

    def apply(self, message: v1.ExchangeResponse, answered: Sequence[tuple[Any, float, v1.ExchangeReply]]) -> None:
        """Applies a message. `answered` has the request, the time of sending and the reply of each of its calls."""
        if not message.HasField("tracking"):
            return
        state, store = message.tracking, self._store
        results: dict[bytes, NearEntry | None] = {}
        for request, sent_at, reply in answered:
            self._asked_at = max(self._asked_at, sent_at)
            results.update(self._results(message, request, sent_at, reply))
        with store.lock:
            if self._is_closed:
                return
            invalidated = self.keys if state.invalidate_all else self.keys.intersection(state.invalidated)
            for key in (*invalidated, *results):
                store.drop(key)
            # Hits run concurrently. Old entries must not meet the new proof, nor new entries the old position, which
            # may not name their shard.
            is_proven = state.HasField("lag_ms") and state.position
            self.proof = (self._asked_at - state.lag_ms / 1000, state.position) if is_proven else _UNPROVEN
            for entry in filter(None, results.values()):
                store.add(entry)

    def report(self, entry: NearEntry) -> None:
        """Names the entry in the next sync."""
        if len(self._unreported) < _UNREPORTED_MAX:
            self._unreported.append(entry.key)
        else:
            entry.report_at = entry.sent_at

    def sync_requests(self) -> Iterator[v1.SyncRequest]:
        """Yields the requests that renew the proof and report the hits, or none if there are no entries."""
        self._store.check_clock()
        hits = [self._unreported.popleft() for _ in range(len(self._unreported))]
        if self.keys:
            for start in range(0, len(hits) or 1, BATCH_KEYS_MAX):
                yield v1.SyncRequest(read_keys=hits[start : start + BATCH_KEYS_MAX])

    def close(self) -> None:
        """Drops the stream's entries, and keeps no more."""
        with self._store.lock:
            self._is_closed = True
            self.proof = _UNPROVEN
            for key in tuple(self.keys):
                self._store.drop(key)

    def _results(
        self, message: v1.ExchangeResponse, request: Any, sent_at: float, reply: v1.ExchangeReply
    ) -> dict[bytes, NearEntry | None]:
        """Returns each key of a read, with its entry if it may be kept."""
        source: v1.ExchangeResponse | v1.GetResponse | v1.BatchGetResponse
        if isinstance(request, v1.BatchGetRequest):
            source = reply.batch_get
            keys, answers = request.keys[:], [result.answer for result in source.results]
        elif isinstance(request, v1.GetRequest):
            source, answer = (reply.get, reply.get.answer) if reply.HasField("get") else (message, reply.answer)
            keys, answers = [request.key], [answer]
        else:
            return {}
        results: dict[bytes, NearEntry | None] = dict.fromkeys(keys)
        replica, token = source.replica.SerializeToString(), source.token
        for key, answer, keep_ms in zip(keys, answers, reply.keep_ms):
            if keep_ms and answer.state in (v1.STATE_FRESH, v1.STATE_NEGATIVE):
                results[key] = NearEntry(self, key, answer, replica, token, sent_at, keep_ms)
        return results
