"""Leases, for values that only applications can make: of all who find none, or one that is due, one is told to make the
next.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import logging
from collections.abc import Awaitable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Callable, Generic, TypeVar

from . import contract
from .answer import Consistency, Done, Found, Stored
from .error import Error, LeaseLost
from .mutation import lease_request_id
from .read import Reads, level, on_miss
from .retry import Kind
from .times import Seconds, duration, milliseconds, timestamp
from .v1 import cache_pb2 as v1
from .value import Bytes, as_bytes, as_tuple, value_bytes
from .write import Writes

if TYPE_CHECKING:
    from typing_extensions import Self

_log = logging.getLogger("holdfast")

L = TypeVar("L")


class Maker(enum.Enum):
    """Who makes a key's next value."""

    #: What is stored is good.
    NOBODY = enum.auto()
    #: The caller.
    CALLER = enum.auto()
    #: Somebody else; or nobody, since the last one failed: then the answer has a `last_error`.
    OTHER = enum.auto()
    #: Nobody can be told to now. What is stored is served all the same.
    UNAVAILABLE = enum.auto()


#: A lease of get-or-load passes on if it is not renewed for this many seconds.
_RENEWAL_SECONDS = 5

_MAKERS = {v1.LEASE_STATE_WON: Maker.CALLER, v1.LEASE_STATE_HELD: Maker.OTHER}


@dataclass(frozen=True)
class Leased(Generic[L]):
    """What is stored, and who makes the next value."""

    found: Found
    maker: Maker
    #: The caller's, where it is the maker.
    lease: L | None
    #: Until the lease ends by itself, and the next reader may have it. None where nobody has one.
    expires_in: timedelta | None


class Leases(Reads, Writes):
    async def lease(
        self,
        key: Bytes,
        *,
        lease_timeout: Seconds | None = None,
        fetch_on_miss: bool | None = None,
        consistency: Consistency = Consistency.SESSION,
        timeout: Seconds | None = None,
    ) -> Leased[Lease]:
        """Reads a key whose values applications make, and tells the caller if it is to make the next. Without any
        value, others wait for it. `get_or_load` does all of it.

        :param lease_timeout: How long the caller may take to make the value: 1 minute if not given, 5 at most.
        :param fetch_on_miss: Whether a miss waits for the value that somebody else makes.
        :param consistency: How much the answer must have seen.
        :param timeout: This call's total time instead of the client's.
        """
        request_id = lease_request_id()
        with self._if_interrupted(lambda: self._release(key, request_id)):
            return await self._lease(key, request_id, lease_timeout, fetch_on_miss, timeout, consistency)

    async def _lease(
        self,
        key: Bytes,
        request_id: v1.RequestId,
        lease_timeout: Seconds | None,
        fetch_on_miss: bool | None,
        timeout: Seconds | None,
        consistency: Consistency = Consistency.SESSION,
        is_renewed: bool = False,
    ) -> Leased[Lease]:
        timer = self._timer(timeout)
        request = v1.GetRequest(
            key=as_bytes(key),
            consistency=level(consistency),
            token=self._read_token(consistency),
            fetch_on_miss=on_miss(fetch_on_miss),
            lease=True,
            lease_timeout=duration(lease_timeout),
            request_id=request_id,
            lease_renewal=duration(_RENEWAL_SECONDS) if is_renewed else None,
            accept_not_found=is_renewed,
        )
        # The node would continue a cancelled call on an Exchange stream, which could then win the lease.
        response = await self._call(Kind.WRITE, contract.GET, request, timer)
        found = self._found(response, timer)
        if not response.HasField("lease"):
            return Leased(found, Maker.NOBODY, None, None)
        maker = _MAKERS.get(response.lease.state, Maker.UNAVAILABLE)
        renew_in = response.lease.renew_in_ms / 1000
        lease = Lease(self, request.key, response.lease.id, renew_in) if maker is Maker.CALLER else None
        return Leased(found, maker, lease, milliseconds(response.lease.expires_in_ms))

    async def _release(self, key: Bytes, request_id: v1.RequestId) -> None:
        """Abandons the lease that an interrupted request may have won. Only repeating the request reveals its ID."""
        leased = await self._lease(key, request_id, self._shared.timeout, False, None)
        if leased.lease:
            request = v1.AbandonLeaseRequest(key=leased.lease.key, lease_id=leased.lease.id)
            await self._mutate(contract.ABANDON_LEASE, request, None)

    @contextlib.contextmanager
    def _if_interrupted(self, release: Callable[[], Awaitable[object]]) -> Iterator[None]:
        """Runs `release` in the background if the block is cancelled, or ended by a signal or a gevent timeout."""

        async def work() -> None:
            try:
                await release()
            except Error as error:
                _log.warning("failed to release the lease of an interrupted call: %s", error)

        try:
            yield
        except (Error, TypeError, ValueError, GeneratorExit):
            # The call ended by itself, its arguments are invalid, or its event loop is closed.
            raise
        except BaseException:
            self._shared.waiting.clean_up(work)
            raise


class Lease:
    """The caller is to make the value. Left as a context without one, it is abandoned, and the next reader gets it."""

    def __init__(self, client: Leases, key: bytes, id: int, renew_in: float = 0) -> None:
        self._client = client
        self.key = key
        self.id = id
        #: The seconds between renewals, or 0 if the lease needs none.
        self._renew_in = renew_in
        self._is_over = False

    async def complete(
        self,
        value: Bytes,
        *,
        ttl: Seconds | None = None,
        expires_at: datetime | None = None,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
        tags: Iterable[str] = (),
        content_type: str = "",
        timeout: Seconds | None = None,
    ) -> Stored:
        """Stores the value. Raises `LeaseLost` if the lease expired, or the key was written or deleted meanwhile. After
        an invalidation, the value is stored as stale.

        Its lifetime counts from when the lease was given. What is not given is as the key's policy says; all else is as
        for `set`.
        """
        request = v1.CompleteLeaseRequest(
            key=self.key,
            lease_id=self.id,
            value=value_bytes(value),
            ttl=duration(ttl),
            expires_at=timestamp(expires_at),
            stale_while_revalidate=duration(stale_while_revalidate),
            stale_if_error=duration(stale_if_error),
            tags=as_tuple(tags),
            content_type=content_type,
        )
        try:
            response = await self._client._mutate(contract.COMPLETE_LEASE, request, timeout)
        except LeaseLost:
            self.keep()
            raise
        self.keep()
        return Stored(response.version, *self._client._seen(response))

    async def abandon(
        self, *, failed: bool = False, retry_after: Seconds | None = None, timeout: Seconds | None = None
    ) -> Done:
        """There will be no value: the next reader may make it.

        :param failed: It could not be made: nobody tries again for as long as the key's policy says.
        :param retry_after: With `failed`: for how long.
        """
        return self._client._done(await self._abandon(failed, retry_after, timeout))

    async def _abandon(
        self, failed: bool, retry_after: Seconds | None, timeout: Seconds | None
    ) -> v1.AbandonLeaseResponse:
        self.keep()
        request = v1.AbandonLeaseRequest(
            key=self.key, lease_id=self.id, failed=failed, retry_after=duration(retry_after)
        )
        send = functools.partial(self._client._mutate, contract.ABANDON_LEASE, request, timeout)
        with self._client._if_interrupted(send):
            response: v1.AbandonLeaseResponse = await send()
        return response

    def keep(self) -> int:
        """Leaves it to whoever knows its id: it is not abandoned where this context ends."""
        self._is_over = True
        return self.id

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._is_over:
            # Without a cluster it ends by its own time.
            with contextlib.suppress(Error):
                await self.abandon(failed=isinstance(error, Exception))
