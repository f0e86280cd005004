"""Runs one flight: requests the lease, polls while another client holds it, and loads with or without it."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import math
from collections.abc import Awaitable

import grpc

from .. import status
from ..answer import LastError
from ..deadline import Timer
from ..error import Error, Failing, PermissionDenied, Unauthenticated, Unavailable
from ..job import Job, JobResult
from ..lease import Lease, Leased, Leases, Maker
from .flight import Flight, Outcome
from .holder import Holder
from .result import Entry, entry_of
from .terms import Terms
from .wait import LeaseWait

#: The flights whose loaders the current thread or task runs within.
_enclosing: contextvars.ContextVar[tuple[Flight, ...]] = contextvars.ContextVar("holdfast_flights", default=())


def is_loading(key: bytes) -> bool:
    """Returns whether the caller runs within a loader of this key, for which it must not wait."""
    return any(flight.key == key and not flight.is_over for flight in _enclosing.get())


class Runner:
    def __init__(
        self, client: Leases, flight: Flight, job: Job, terms: Terms, stored: Entry[bytes | None] | None = None
    ) -> None:
        self._client = client
        self._shared = client._shared
        self._flight = flight
        self._job = job
        self._terms = terms
        #: The starter's fallback: the latest result that the cluster reported.
        self.stored = stored

    async def obtain(self, timer: Timer, is_reachable: bool) -> Outcome:
        """Gets a value from the cluster or from the loader. `timer` limits the wait for another client."""
        return await self._finish(self._poll(timer) if is_reachable else self._load_unleased())

    async def refresh(self, version: int | None = None) -> Outcome:
        """Loads if the lease is free. An automatic refresh names the version that it replaces, or 0 for a miss."""
        return await self._finish(self._refresh(version))

    async def _finish(self, work: Awaitable[Outcome]) -> Outcome:
        flights = self._shared.loads.flights
        try:
            outcome = await work
        except GeneratorExit:
            # The event loop is closed. The flight stays registered, so that the next one takes over its lease.
            raise
        except (PermissionDenied, Unauthenticated) as error:
            # All callers have the same credentials. Other errors may be due to the starter's options or context.
            flights.end(self._flight, Outcome(error=error, cutoff=math.inf))
            raise
        except BaseException:
            flights.end(self._flight, Outcome())
            raise
        flights.end(self._flight, outcome)
        return outcome

    async def _refresh(self, version: int | None) -> Outcome:
        # An explicit refresh is attempted even during an outage, and reports its failure.
        timeout = self._shared.timeout
        leased = await (self._send(self._client, timeout) if version is None else self._request(Timer(math.inf)))
        if leased is None:
            return Outcome()
        if leased.lease is None:
            return Outcome(entry_of(leased.found.answer), token=leased.found.token)
        if version and version != leased.found.answer.version:
            # The key was written or deleted before the lease could fence that.
            await _abandon(leased)
            return Outcome()
        return await self._load(leased.lease)

    async def _poll(self, timer: Timer) -> Outcome:
        flight = self._flight
        wait = LeaseWait(self._terms.lease_seconds + self._shared.timeout)
        while True:
            leased = await self._request(timer)
            if leased:
                answer = leased.found.answer
                self.stored = entry_of(answer)
                if leased.lease:
                    return await self._load(leased.lease)
                if self.stored or not self._terms.fetch_on_miss:
                    return Outcome(self.stored, token=leased.found.token)
                if answer.last_error:
                    return Outcome(error=self._failing(answer.last_error), cutoff=math.inf)
                flight.has_holder = True
                wait.observe(leased.expires_in)
            elif self._shared.loads.leases.is_on or not flight.has_holder:
                break
            if wait.is_futile():
                break
            await wait.pause(self._shared.waiting, timer)
            if not timer.left():
                raise status.deadline(timer.total)
        return await self._load_unleased()

    async def _request(self, timer: Timer) -> Leased[Lease] | None:
        """Requests the lease once. Returns None if the cluster is unavailable."""

        async def send(client: Leases, timeout: float) -> Leased[Lease]:
            leased = await self._send(client, timeout)
            if leased.maker is Maker.UNAVAILABLE:
                raise Unavailable("no lease can be granted", code=grpc.StatusCode.UNAVAILABLE, reason="NO_QUORUM")
            return leased

        self._flight.admit_for_request()
        return await self._shared.loads.leases.request(self._client, send, timer, _abandon)

    async def _send(self, client: Leases, timeout: float) -> Leased[Lease]:
        flight = self._flight
        # A cancelled background refresh runs again, and needs the lease for that.
        release = functools.partial(client._release, flight.key, flight.request_id)
        with contextlib.nullcontext() if flight.is_background else client._if_interrupted(release):
            lease_timeout = self._terms.lease_timeout
            # With a fallback, the node waits for another holder's value for as long as the key's policy allows.
            waits = self.stored is not None and self._terms.fetch_on_miss
            return await client._lease(flight.key, flight.request_id, lease_timeout, waits, timeout, is_renewed=True)

    async def _load(self, lease: Lease) -> Outcome:
        self._flight.has_holder = True
        return await Holder(self._client, self._flight, self._terms, lease).load(self._run_job)

    async def _load_unleased(self) -> Outcome:
        """Returns the fallback, or else a result that is not stored, because no lease fences it."""
        if self.stored:
            return Outcome(self.stored)
        self._flight.has_holder = False
        try:
            return Outcome((await self._run_job()).entry, cutoff=math.inf)
        except Exception as error:
            return Outcome(error=error, cutoff=math.inf)

    async def _run_job(self) -> JobResult:
        self._flight.admit_for(self._terms.lease_seconds)
        previous = _enclosing.set((*_enclosing.get(), self._flight))
        try:
            return await self._job.run()
        finally:
            # The coroutine of a closed event loop ends in another context.
            with contextlib.suppress(ValueError):
                _enclosing.reset(previous)

    def _failing(self, failure: LastError) -> Failing:
        error = Failing("the last load failed; retry later", code=grpc.StatusCode.UNAVAILABLE, reason="FAILING")
        error.last_error = failure
        error.__cause__ = self._shared.loads.cause_of(self._flight.key, failure)
        return error


async def _abandon(leased: Leased[Lease]) -> None:
    if leased.lease:
        with contextlib.suppress(Error):
            await leased.lease.abandon()
