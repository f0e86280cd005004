"""Set, Touch, Delete and Invalidate, each with one request id over all its tries."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from . import contract
from .answer import Done, Stored
from .handle import Handle
from .times import Seconds, duration, timestamp
from .v1 import cache_pb2 as v1
from .value import Bytes, as_bytes, as_tuple, value_bytes


class Writes(Handle):
    async def set(
        self,
        key: Bytes,
        value: Bytes,
        *,
        ttl: Seconds | None = None,
        expires_at: datetime | None = None,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
        tags: Iterable[str] = (),
        content_type: str = "",
        if_version: int | None = None,
        if_absent: bool = False,
        timeout: Seconds | None = None,
    ) -> Stored:
        """Replaces a key's value, times and tags.

        :param ttl: Lifetime from now. With neither `ttl` nor `expires_at`, a key without upstream never expires.
        :param expires_at: Lifetime until then.
        :param stale_while_revalidate: How long past its lifetime the value is served at once, while it is refreshed.
        :param stale_if_error: How long past its lifetime the value is served if no better one can be had.
        :param tags: At most 64, each 1 to 256 bytes.
        :param if_version: Only if the key's version is this one; else `Conflict`.
        :param if_absent: Only if the key has no value that would be served; else `Conflict`.
        :param timeout: This call's total time instead of the client's.
        """
        self._shared.loads.flights.close(as_bytes(key))
        request = v1.SetRequest(
            key=as_bytes(key),
            value=value_bytes(value),
            ttl=duration(ttl),
            expires_at=timestamp(expires_at),
            stale_while_revalidate=duration(stale_while_revalidate),
            stale_if_error=duration(stale_if_error),
            tags=as_tuple(tags),
            content_type=content_type,
            if_version=if_version,
            if_absent=if_absent,
        )
        response = await self._mutate(contract.SET, request, timeout)
        return Stored(response.version, *self._seen(response))

    async def touch(
        self,
        key: Bytes,
        *,
        ttl: Seconds | None = None,
        expires_at: datetime | None = None,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
        if_version: int | None = None,
        timeout: Seconds | None = None,
    ) -> Done:
        """Gives a key's value new times, without sending it: it stays the same version, and as old as it is. What is not
        said is as `set` would have it, not as it was. The parameters are `set`'s.
        """
        request = v1.TouchRequest(
            key=as_bytes(key),
            ttl=duration(ttl),
            expires_at=timestamp(expires_at),
            stale_while_revalidate=duration(stale_while_revalidate),
            stale_if_error=duration(stale_if_error),
            if_version=if_version,
        )
        return self._done(await self._mutate(contract.TOUCH, request, timeout))

    async def delete(self, key: Bytes, *, timeout: Seconds | None = None) -> Done:
        """Removes a key. Succeeds on an absent key too, and outranks any fetch that began before it."""
        request = v1.DeleteRequest(key=as_bytes(key))
        self._shared.loads.flights.close(request.key)
        return self._done(await self._mutate(contract.DELETE, request, timeout))

    async def delete_many(
        self,
        *,
        tag: str | None = None,
        prefix: Bytes | None = None,
        all: bool = False,
        timeout: Seconds | None = None,
    ) -> Done:
        """Removes everything of a tag, under a prefix, or at all, at the cost of one key."""
        request = v1.DeleteRequest(**scope(tag, prefix, all))
        self._shared.loads.flights.close_many(request.tag, request.prefix)
        return self._done(await self._mutate(contract.DELETE, request, timeout))

    async def invalidate(self, key: Bytes, *, timeout: Seconds | None = None) -> Done:
        """Makes a key stale now: the next read waits for a new value, unless a stale window is set explicitly."""
        request = v1.InvalidateRequest(key=as_bytes(key))
        self._shared.loads.flights.close(request.key)
        return self._done(await self._mutate(contract.INVALIDATE, request, timeout))

    async def invalidate_many(
        self,
        *,
        tag: str | None = None,
        prefix: Bytes | None = None,
        all: bool = False,
        timeout: Seconds | None = None,
    ) -> Done:
        """As `invalidate` of everything of a tag, under a prefix, or at all, at the cost of one key."""
        request = v1.InvalidateRequest(**scope(tag, prefix, all))
        self._shared.loads.flights.close_many(request.tag, request.prefix)
        return self._done(await self._mutate(contract.INVALIDATE, request, timeout))

    def _done(self, response: Any) -> Done:
        return Done(response.existed, *self._seen(response))


def scope(tag: str | None, prefix: Bytes | None, all: bool) -> dict[str, Any]:
    """Many keys, as the contract names them."""
    named: dict[str, Any] = {}
    if tag is not None:
        named["tag"] = tag
    if prefix is not None:
        named["prefix"] = as_bytes(prefix)
    if all:
        named["all"] = True
    if len(named) != 1:
        raise TypeError("specify exactly one of `tag`, `prefix` and `all`")
    return named
