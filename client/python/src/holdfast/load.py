"""The get-or-load calls. The package `loading` implements them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Callable

from .answer import Found
from .job import CallbackJob
from .lease import Leases
from .loading.caller import Load
from .loading.first_read import read_key
from .loading.result import Entry, as_entry
from .loading.terms import Terms, check_modes
from .times import Seconds
from .value import Bytes, as_bytes, as_tuple


class Loads(Leases):
    async def get_or_load(
        self,
        key: Bytes,
        make: Callable[[], Any],
        *,
        ttl: Seconds | None = None,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
        tags: Iterable[str] = (),
        content_type: str = "",
        lease_timeout: Seconds | None = None,
        fetch_on_miss: bool = True,
        fetch_on_stale_threshold: Seconds | None = None,
        foreground: bool | None = None,
        timeout: Seconds | None = None,
    ) -> bytes | None:
        """Returns the key's value, which may be stale, or None for "not found". If the value is missing or due, one
        caller in the cluster runs `make`. Without a cluster, one caller of this client does.

        :param make: Returns bytes or text, a `Loaded` with either, or `NotFound`. With `holdfast.aio` it may be a
            coroutine function. Its exception reaches the callers that share the load and have no older value.
        :param ttl: The value's lifetime, from the start of the load. This, the stale windows, the tags and the content
            type are as for `set`, but default to the key's policy: a value is normally served for 10 seconds past its
            TTL while another caller loads, and for 30 days if `make` fails. The 10 seconds apply neither after an
            invalidation, nor to a TTL that `make` returns.
        :param lease_timeout: How long `make` may take before another caller tries. Defaults to 1 minute; at most 5.
        :param fetch_on_miss: If false, `make` runs in the background, and the call returns None for a missing value.
        :param fetch_on_stale_threshold: With `foreground=False`, the age from which a refresh is waited for.
        :param foreground: By default, `make` ends before this call does, so it can use a request's database session.
            If false, a stale value is returned at once and refreshed in the background. If true, `make` also always
            runs in the caller's task, and is cancelled with it.
        :param timeout: Limits the wait for the cluster and for another caller's load, but not the time in `make`.
            Without it, only each request is limited, by the client's timeout.
        """
        key = key.encode() if type(key) is str else as_bytes(key)
        if foreground:
            check_modes(foreground, fetch_on_miss)
        read = await read_key(self, key, timeout)
        if isinstance(read, Found):
            return read.value
        terms = Terms(
            ttl,
            stale_while_revalidate,
            stale_if_error,
            content_type,
            lease_timeout,
            fetch_on_miss,
            fetch_on_stale_threshold,
            foreground,
        )
        return (await self._load(key, make, tags, terms).run(read)).value

    async def load(
        self,
        key: Bytes,
        make: Callable[[], Any],
        *,
        ttl: Seconds | None = None,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
        tags: Iterable[str] = (),
        content_type: str = "",
        lease_timeout: Seconds | None = None,
        fetch_on_miss: bool = True,
        fetch_on_stale_threshold: Seconds | None = None,
        foreground: bool | None = None,
        timeout: Seconds | None = None,
    ) -> Entry[bytes | None]:
        """Like `get_or_load`, but also returns the value's state and age."""
        key = key.encode() if type(key) is str else as_bytes(key)
        if foreground:
            check_modes(foreground, fetch_on_miss)
        read = await read_key(self, key, timeout)
        if isinstance(read, Found):
            return as_entry(read.answer)
        terms = Terms(
            ttl,
            stale_while_revalidate,
            stale_if_error,
            content_type,
            lease_timeout,
            fetch_on_miss,
            fetch_on_stale_threshold,
            foreground,
        )
        return await self._load(key, make, tags, terms).run(read)

    def _load(self, key: bytes, make: Callable[[], Any], tags: Iterable[str], terms: Terms) -> Load:
        job = CallbackJob(lambda: self._shared.waiting.result(make), as_tuple(tags))
        return Load(self, key, job, terms)
