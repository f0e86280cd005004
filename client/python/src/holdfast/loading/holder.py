"""Ends a flight's lease with the result of a load. The cluster's response decides which callers take that result."""

from __future__ import annotations

import logging
import math
import time
from dataclasses import replace

from google.protobuf.timestamp_pb2 import Timestamp

from .. import contract
from ..answer import State
from ..error import Error, LeaseLost
from ..job import JobResult
from ..lease import Lease, Leases
from ..times import duration, seconds
from ..v1 import cache_pb2 as v1
from ..value import value_bytes
from .failures import Failure
from .flight import Outcome
from .outage import OUT_OF_REACH
from .terms import Terms

_log = logging.getLogger("holdfast")

#: The cluster counts in milliseconds, so a shorter TTL has expired.
_TTL_SECONDS_MIN = 0.001
#: Assumed if the response with the backoff is lost.
_BACKOFF_SECONDS = 60.0
#: These refusals concern the client, not the result.
_CLIENT_REASONS = ("RATE_LIMITED", "UNAUTHENTICATED", "PERMISSION_DENIED")


def completion(result: JobResult, terms: Terms) -> v1.CompleteLeaseRequest:
    """Builds the request that stores a result, without its lease and its value."""
    request = v1.CompleteLeaseRequest(tags=dict.fromkeys(result.tags), content_type=terms.content_type)
    is_expired = result.ttl is not None and seconds(result.ttl) < _TTL_SECONDS_MIN
    if is_expired or (result.value is None and result.is_stale):
        rest = removal()
    elif result.value is None:
        rest = v1.CompleteLeaseRequest(not_found=v1.LeaseNotFound(ttl=duration(result.ttl)))
    else:
        ttl = terms.ttl if result.ttl is None else result.ttl
        rest = v1.CompleteLeaseRequest(
            ttl=duration(_TTL_SECONDS_MIN if result.is_stale else ttl),
            stale_while_revalidate=duration(terms.stale_while_revalidate),
            stale_if_error=duration(terms.stale_if_error),
            no_default_stale_window=result.ttl is not None,
        )
    request.MergeFrom(rest)
    return request


def removal(unstorable_reason: str = "") -> v1.CompleteLeaseRequest:
    """Builds the request that stores an expired value, which removes the old one."""
    return v1.CompleteLeaseRequest(
        expires_at=Timestamp(seconds=1),
        stale_while_revalidate=duration(0),
        stale_if_error=duration(0),
        unstorable_reason=unstorable_reason,
    )


class Holder:
    """Each method returns the outcome that it was given, with its cutoff and its session token."""

    def __init__(self, client: Leases, lease: Lease, started_at: float) -> None:
        """`started_at` is the start of the flight's first load."""
        self._client = client
        # The client of `lease` may be the sidecar's, or another session.
        self._lease = Lease(client, lease.key, lease.id)
        self._started_at = started_at
        self._ended_at = time.monotonic()

    async def complete(self, outcome: Outcome, request: v1.CompleteLeaseRequest, value: bytes = b"") -> Outcome:
        try:
            request.value = value_bytes(value)
            response = await self._send(request)
        except Error as error:
            _log.warning("failed to store a computed value: %s", error)
            return await self._recover(outcome, error, is_removal=bool(request.unstorable_reason))
        entry = outcome.entry
        if response.stale and entry and entry.state is State.FRESH:
            outcome = replace(outcome, entry=replace(entry, state=State.STALE))
        return self._confirmed(outcome, response, response.stale)

    async def abandon(self, outcome: Outcome) -> Outcome:
        """Starts the key's backoff if the outcome is a failure."""
        failure = outcome.failure if outcome.failure and not outcome.failure.is_not_found else None
        # Callers can learn of the backoff before this client does.
        self._keep(failure, math.inf)
        try:
            response = await self._lease._abandon(failure is not None, None, None)
        except Error:
            return replace(outcome, cutoff=self._ended_at)
        finally:
            self._keep(failure, _BACKOFF_SECONDS)
        if response.HasField("backoff_ms"):
            self._keep(failure, response.backoff_ms / 1000 if response.existed else 0)
        return self._confirmed(outcome, response, response.stale or not response.existed)

    async def _send(self, request: v1.CompleteLeaseRequest) -> v1.CompleteLeaseResponse:
        request.key = self._lease.key
        request.lease_id = self._lease.id
        with self._client._if_interrupted(self._lease.abandon):
            response: v1.CompleteLeaseResponse = await self._client._mutate(contract.COMPLETE_LEASE, request, None)
        return response

    async def _recover(self, outcome: Outcome, error: Error, is_removal: bool) -> Outcome:
        if isinstance(error, LeaseLost):
            return replace(outcome, cutoff=self._started_at)
        if isinstance(error, OUT_OF_REACH):
            return replace(outcome, cutoff=self._ended_at)
        if is_removal or error.reason in _CLIENT_REASONS:
            return await self.abandon(outcome)
        return await self.complete(outcome, removal(error.reason or "UNKNOWN"))

    def _confirmed(
        self, outcome: Outcome, response: v1.CompleteLeaseResponse | v1.AbandonLeaseResponse, is_overtaken: bool
    ) -> Outcome:
        _, token = self._client._seen(response)
        return replace(outcome, cutoff=self._started_at if is_overtaken else self._ended_at, token=token)

    def _keep(self, failure: Failure | None, backoff: float) -> None:
        if failure:
            self._client._shared.loads.failures.keep(failure, backoff)
