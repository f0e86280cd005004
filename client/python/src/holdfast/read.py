"""Reads."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from . import contract
from .answer import Answer, Bounded, Consistency, Found, Replica, answer_of
from .error import Error
from .handle import Handle
from .retry import Kind
from .status import said_error, status_code
from .times import Seconds, duration
from .token import Token
from .v1 import cache_pb2 as v1
from .v1 import txn_pb2
from .value import Bytes, as_bytes, as_tuple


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
        request = v1.GetRequest(
            key=as_bytes(key),
            consistency=level(consistency),
            max_staleness=duration(consistency.max_staleness) if isinstance(consistency, Bounded) else None,
            on_behind=on_behind(serve_behind, fail_behind),
            max_age=duration(max_age),
            only_if_cached=only_if_cached,
            no_cache=no_cache,
            if_version_not=if_version_not,
            fetch_on_miss=on_miss(fetch_on_miss),
        )
        with self._sending(self._token_for(consistency, token)) as request.token:
            return self._found(await self._call(Kind.READ, contract.GET, request, self._timer(timeout)))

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
        request = v1.BatchGetRequest(
            keys=map(as_bytes, as_tuple(keys)),
            consistency=level(consistency),
            max_staleness=duration(consistency.max_staleness) if isinstance(consistency, Bounded) else None,
            on_behind=on_behind(serve_behind, fail_behind),
        )
        with self._sending(self._token_for(consistency, token)) as request.token:
            response = await self._call(Kind.READ, contract.BATCH_GET, request, self._timer(timeout))
        return Batch(tuple(map(_result, response.results)), *self._seen(response))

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
            max_staleness=duration(consistency.max_staleness) if isinstance(consistency, Bounded) else None,
            on_behind=on_behind(serve_behind, fail_behind),
        )
        with self._sending(self._token_for(consistency, token)) as request.token:
            response = await self._call(Kind.READ, contract.ATOMIC_GET, request, self._timer(timeout))
        return AtomicRead(tuple(map(answer_of, response.answers)), *self._seen(response))

    def _token_for(self, consistency: Consistency | Bounded, named: Token | None = None) -> Token | None:
        """What to send: with SESSION all that was seen, and always what the caller has named."""
        kept = self.token if consistency is Consistency.SESSION else None
        if not named:
            return kept
        # One from before a restore goes alone: merged it would be lost, and nobody told.
        return kept.merge(named) if kept and kept.epoch == named.epoch else named

    def _found(self, response: Any) -> Found:
        return Found(answer_of(response.answer), *self._seen(response))


@dataclass(frozen=True)
class Batch:
    """A `batch_get` answered."""

    #: For each key asked for, in order, an answer or why there is none.
    results: tuple[Answer[bytes] | Error, ...]
    replica: Replica
    token: Token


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


def _result(result: v1.BatchGetResult) -> Answer[bytes] | Error:
    if result.HasField("answer"):
        return answer_of(result.answer)
    return key_error(result.error)


def key_error(wire: Any) -> Error:
    """Converts the error of one key of a batch, or of one operation of a transaction."""
    said = {**wire.metadata, "upstream": wire.upstream}
    retry_after = wire.retry_after.ToTimedelta() if wire.HasField("retry_after") else None
    return said_error(status_code(wire.code), wire.reason, wire.message, said, retry_after)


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
