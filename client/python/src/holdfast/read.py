"""Reads."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from . import contract
from .answer import Answer, Bounded, Consistency, Found, Replica, answer_of, found_of
from .batch import Batch, batch_of, joined
from .deadline import Timer
from .exchange.sent import BULK, SMALL, SMALL_BYTES_MAX, TRACKED
from .handle import Handle
from .near.store import HITS_PER_TURN, NearStore
from .retry import Kind
from .times import Seconds, duration
from .token import Token
from .v1 import cache_pb2 as v1
from .v1 import txn_pb2
from .value import Bytes, as_bytes, as_tuple

# Looking up a member of an enum costs as much as a call.
_SESSION = Consistency.SESSION
_READ = Kind.READ


class Reads(Handle):
    async def get(
        self,
        key: Bytes,
        *,
        consistency: Consistency | Bounded = Consistency.SESSION,
        serve_behind: bool = False,
        fail_behind: bool = False,
        max_age: Seconds | None = None,
        only_if_cached: bool = False,
        no_cache: bool = False,
        if_version_not: int | None = None,
        fetch_on_miss: bool | None = None,
        token: Token | None = None,
        timeout: Seconds | None = None,
    ) -> Found:
        """Reads one key. A miss is an answer, not an error.

        :param consistency: How much the answer must have seen.
        :param serve_behind: Where no replica has in time what `consistency` asks for, the answer is what there is, and
            `replica.stale` says so. Without it that is an error, except for session reads in failover mode.
        :param fail_behind: Makes that an error in failover mode too.
        :param max_age: No value that is older will do: the upstream is asked, and what is older is not served though
            that fails.
        :param only_if_cached: Nobody is asked or waited for, now or because of this read: what is stored, or a miss.
        :param no_cache: The upstream is asked whatever is stored, which is not served though that fails.
        :param if_version_not: Without the value if its version is this one.
        :param fetch_on_miss: Whether a miss waits for its fetch, or is answered at once, with the state `PLACEHOLDER`.
            As the key's policy says if it is not given.
        :param token: For this call only: see at least what this token has seen, beside what the session has.
        :param timeout: This call's total time instead of the client's.
        """
        key = key.encode() if type(key) is str else as_bytes(key)
        has_terms = not (max_age is None and if_version_not is None and fetch_on_miss is None and token is None)
        if consistency is _SESSION and not (has_terms or serve_behind or fail_behind or only_if_cached or no_cache):
            if near := self._shared.exchanges.near:
                if near.hits > HITS_PER_TURN:
                    await near.yield_turn(self._shared.waiting)
                if found := near.look_up(key, self._session):
                    return found
            return await self._get_remote(key, self._timer(timeout))
        request = v1.GetRequest(
            key=key,
            consistency=level(consistency),
            token=self._read_token(consistency, token),
            max_staleness=duration(consistency.max_staleness) if isinstance(consistency, Bounded) else None,
            on_behind=on_behind(serve_behind, fail_behind),
            max_age=duration(max_age),
            only_if_cached=only_if_cached,
            no_cache=no_cache,
            if_version_not=if_version_not,
            fetch_on_miss=on_miss(fetch_on_miss),
        )
        # The node does not hold back a large value that it may have fetched for this read.
        lane = BULK if no_cache or max_age is not None else SMALL
        timer = self._timer(timeout)
        return self._found(await self._exchange(_READ, contract.GET, request, timer, key, lane), timer)

    async def batch_get(
        self,
        keys: Iterable[Bytes],
        *,
        consistency: Consistency | Bounded = Consistency.SESSION,
        serve_behind: bool = False,
        fail_behind: bool = False,
        token: Token | None = None,
        timeout: Seconds | None = None,
    ) -> Batch:
        """Reads up to 1,000 keys, each answered for itself: there is no common snapshot. The parameters are `get`'s."""
        encoded = [key.encode() if type(key) is str else as_bytes(key) for key in as_tuple(keys)]
        timer = self._timer(timeout)
        is_plain = consistency is _SESSION and token is None and not (serve_behind or fail_behind)
        if is_plain and (near := self._shared.exchanges.near) and 0 < len(encoded) <= contract.BATCH_KEYS_MAX:
            return await self._batch_near(near, encoded, timer)
        request = v1.BatchGetRequest(
            consistency=level(consistency),
            token=self._read_token(consistency, token),
            max_staleness=duration(consistency.max_staleness) if isinstance(consistency, Bounded) else None,
            on_behind=on_behind(serve_behind, fail_behind),
        )
        return await self._batch_remote(request, encoded, timer, SMALL)

    async def atomic_get(
        self,
        keys: Iterable[Bytes],
        *,
        consistency: Consistency | Bounded = Consistency.SESSION,
        serve_behind: bool = False,
        fail_behind: bool = False,
        token: Token | None = None,
        timeout: Seconds | None = None,
    ) -> AtomicRead:
        """Reads up to 1,000 stored values without observing part of a transaction. Never calls an upstream. In a
        cluster with several shards, the keys must belong to one slot. The parameters are those of `get`.
        """
        request = txn_pb2.AtomicGetRequest(
            keys=map(as_bytes, as_tuple(keys)),
            consistency=level(consistency),
            token=self._read_token(consistency, token),
            max_staleness=duration(consistency.max_staleness) if isinstance(consistency, Bounded) else None,
            on_behind=on_behind(serve_behind, fail_behind),
        )
        response = await self._call(_READ, contract.ATOMIC_GET, request, self._timer(timeout))
        return AtomicRead(tuple(map(answer_of, response.answers)), *self._seen(response))

    async def _get_remote(self, key: bytes, timer: Timer) -> Found:
        """Reads a key from the cluster without any option, so that the near cache can keep the result."""
        request = v1.GetRequest()
        request.key = key
        request.consistency = v1.CONSISTENCY_SESSION
        request.token = self._session.for_read()
        lane = TRACKED if self._shared.exchanges.near else SMALL
        return self._found(await self._exchange(_READ, contract.GET, request, timer, key, lane), timer)

    async def _batch_remote(self, request: v1.BatchGetRequest, keys: list[bytes], timer: Timer, lane: int) -> Batch:
        request.keys.extend(keys)
        if len(keys) > contract.BATCH_KEYS_MAX or sum(map(len, keys)) > SMALL_BYTES_MAX:
            response = await self._call(_READ, contract.BATCH_GET, request, timer)
        else:
            key = self._shared.routes.common_key(keys)
            response = await self._exchange(_READ, contract.BATCH_GET, request, timer, key, lane)
        self._session.see_encoded(response.token)
        return batch_of(response, time.monotonic() - timer.began_at)

    async def _batch_near(self, near: NearStore, keys: list[bytes], timer: Timer) -> Batch:
        """Asks the cluster only for the keys that the near cache cannot serve."""
        if near.hits > HITS_PER_TURN:
            await near.yield_turn(self._shared.waiting)
        remote: list[tuple[list[bytes], Batch]] = []
        wanted = list(dict.fromkeys(keys))
        while True:
            local = {key: found for key in wanted if (found := near.look_up(key, self._session))}
            if len(local) == len(wanted):
                return joined(keys, local, remote)
            if remote:
                # Entries have lapsed during the request. More may lapse during the next, so it asks for all.
                local = {}
            missing = [key for key in wanted if key not in local]
            request = v1.BatchGetRequest(consistency=v1.CONSISTENCY_SESSION, token=self._session.for_read())
            remote.append((missing, await self._batch_remote(request, missing, timer, TRACKED)))
            wanted = list(local)

    def _read_token(self, consistency: Consistency | Bounded, named: Token | None = None) -> bytes:
        if token := named and self._token_for(consistency, named):
            return token.encode()
        return self._session.for_read() if consistency is _SESSION else b""

    def _token_for(self, consistency: Consistency | Bounded, named: Token | None = None) -> Token | None:
        """What to send: with SESSION all that was seen, and always what the caller has named."""
        kept = self.token if consistency is Consistency.SESSION else None
        if not named:
            return kept
        # One from before a restore goes alone: merged it would be lost, and nobody told.
        return kept.merge(named) if kept and kept.epoch == named.epoch else named

    def _found(self, response: Any, timer: Timer) -> Found:
        self._session.see_encoded(response.token)
        return found_of(response, time.monotonic() - timer.began_at)


@dataclass(frozen=True)
class AtomicRead:
    """The response to `atomic_get`."""

    #: The stored value or a miss for each key, in request order.
    answers: tuple[Answer[bytes], ...]
    replica: Replica
    token: Token

    @property
    def values(self) -> tuple[bytes | None, ...]:
        """The value of each key, or None for a miss."""
        return tuple(answer.value for answer in self.answers)


def level(consistency: Consistency | Bounded) -> Any:
    return v1.CONSISTENCY_BOUNDED if isinstance(consistency, Bounded) else consistency.value


def on_behind(serves: bool, fails: bool) -> v1.OnBehind:
    if serves and fails:
        raise ValueError("serve_behind and fail_behind contradict each other: pass only one")
    if fails:
        return v1.ON_BEHIND_ERROR
    return v1.ON_BEHIND_SERVE if serves else v1.ON_BEHIND_UNSPECIFIED


def on_miss(fetches: bool | None) -> v1.FetchOnMiss:
    if fetches is None:
        return v1.FETCH_ON_MISS_UNSPECIFIED
    return v1.FETCH_ON_MISS_SYNC if fetches else v1.FETCH_ON_MISS_ASYNC
