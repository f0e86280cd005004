"""Runs a loader under a lease: renews the lease meanwhile, and then completes or abandons it."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable
from typing import Callable

from google.protobuf.timestamp_pb2 import Timestamp

from .. import contract
from ..answer import State
from ..error import Error, LeaseLost
from ..job import JobResult
from ..lease import Lease, Leases
from ..times import duration, seconds
from ..v1 import cache_pb2 as v1
from ..value import value_bytes
from .flight import Flight, Outcome
from .outage import OUT_OF_REACH
from .renewal import Renewal
from .result import Entry
from .terms import Terms

_log = logging.getLogger("holdfast")

#: The cluster counts in milliseconds, so a shorter TTL has expired.
_TTL_SECONDS_MIN = 0.001


class Holder:
    def __init__(self, client: Leases, flight: Flight, terms: Terms, lease: Lease) -> None:
        self._client = client
        self._flight = flight
        self._terms = terms
        # The client of `lease` may be the sidecar's.
        self._lease = Lease(client, lease.key, lease.id, lease._renew_in)
        self._started_at = time.monotonic()

    async def load(self, run: Callable[[], Awaitable[JobResult]]) -> Outcome:
        """Returns the loader's result or error, whether or not the cluster accepts it."""
        async with self._lease:
            try:
                return await self._load(run)
            except GeneratorExit:
                # The event loop is closed, so the lease cannot be abandoned. The key's next flight takes it over.
                self._lease.keep()
                raise

    async def _load(self, run: Callable[[], Awaitable[JobResult]]) -> Outcome:
        try:
            with Renewal(self._client, self._flight, self._lease):
                result = await run()
            request = self._completion(result)
        except Exception as error:
            self._client._shared.loads.remember(self._lease.key, error)
            return await self._abandon(error=error)
        return await self._complete(request, result) if result.matches_key else await self._abandon(result.entry)

    async def _complete(self, request: v1.CompleteLeaseRequest, result: JobResult) -> Outcome:
        entry, sent_at = result.entry, time.monotonic()
        try:
            request.value = value_bytes(result.value or b"")
            response = await self._client._mutate(contract.COMPLETE_LEASE, request, None)
        except Error as error:
            _log.warning("failed to store a computed value: %s", error)
            if not isinstance(error, (LeaseLost, *OUT_OF_REACH)):
                return await self._abandon(entry)
            self._lease.keep()
            return Outcome(entry, cutoff=self._started_at if isinstance(error, LeaseLost) else sent_at)
        self._lease.keep()
        _, token = self._client._seen(response)
        if response.stale and entry.state is State.FRESH:
            entry = Entry(entry.value, State.STALE)
        return Outcome(entry, cutoff=self._started_at if response.stale else sent_at, token=token)

    async def _abandon(self, entry: Entry[bytes | None] | None = None, error: Exception | None = None) -> Outcome:
        sent_at = time.monotonic()
        try:
            response = await self._lease._abandon(error is not None, None, None)
        except Error:
            return Outcome(entry, error, sent_at)
        _, token = self._client._seen(response)
        return Outcome(entry, error, self._started_at if response.stale or not response.existed else sent_at, token)

    def _completion(self, result: JobResult) -> v1.CompleteLeaseRequest:
        """Builds the request, without the value."""
        terms = self._terms
        request = v1.CompleteLeaseRequest(
            key=self._lease.key,
            lease_id=self._lease.id,
            tags=dict.fromkeys(result.tags),
            content_type=terms.content_type,
        )
        is_expired = result.ttl is not None and seconds(result.ttl) < _TTL_SECONDS_MIN
        if is_expired or result.value is None:
            # A 0.1.2 node ignores `not_found`. An expired value makes it remove the old one.
            rest = v1.CompleteLeaseRequest(
                expires_at=Timestamp(seconds=1),
                stale_while_revalidate=duration(0),
                stale_if_error=duration(0),
                not_found=None if is_expired else v1.LeaseNotFound(ttl=duration(result.ttl)),
            )
        else:
            rest = v1.CompleteLeaseRequest(
                ttl=duration(terms.ttl if result.ttl is None else result.ttl),
                stale_while_revalidate=duration(terms.stale_while_revalidate),
                stale_if_error=duration(terms.stale_if_error),
            )
        request.MergeFrom(rest)
        return request
