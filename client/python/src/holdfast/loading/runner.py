"""One caller's work for a flight: requests the lease, polls while another client holds it, and runs the loader."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Awaitable
from dataclasses import replace

import grpc

from .. import django_state, status
from ..answer import State
from ..deadline import Timer
from ..error import Error, PermissionDenied, Unauthenticated, Unavailable
from ..job import Job, JobResult
from ..lease import Lease, Leased, Leases, Maker
from . import nesting
from .failures import Failure
from .flight import Flight, Outcome
from .holder import Holder, completion, removal
from .renewal import Renewal
from .result import Entry, entry_of
from .terms import Terms
from .wait import LeaseWait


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
        #: Set if the load outlives its caller, whose resources it may have used.
        self.has_caller_left = False
        #: The starter ends the flight, until a load begins. Then the first load with an outcome does.
        self._ends_flight = True

    async def obtain(self, timer: Timer, is_reachable: bool) -> Outcome:
        """Gets a value from the cluster or from the loader. `timer` limits the wait for another client."""
        return await self._finish(self._poll(timer) if is_reachable else self._load_unleased())

    async def refresh(self, version: int | None = None) -> Outcome:
        """Loads if the lease is free. An automatic refresh names the version that it replaces, or 0 for a miss."""
        return await self._finish(self._refresh(version))

    async def take_turn(self) -> Outcome:
        """Runs the loader of a waiter that `Flight.wait` has chosen."""
        return await self._finish(self._load())

    async def end_if_deserted(self) -> None:
        """Releases the lease, if no load and no waiter is left."""
        if self._flight.settle_if_deserted():
            self._ends_flight = True
            self._flight.stop_renewing()
            if holder := self._holder():
                await self._finish(holder.abandon(Outcome()))
            else:
                self._end(Outcome())

    async def _finish(self, work: Awaitable[Outcome]) -> Outcome:
        try:
            return self._end(await work)
        except GeneratorExit:
            # The event loop is closed. The flight stays registered, so that the next one takes over its lease.
            raise
        except (PermissionDenied, Unauthenticated) as error:
            # All callers have the same credentials. Other errors may be due to the starter's options or context.
            self._end(Outcome(failure=Failure(self._flight.key, error), cutoff=math.inf))
            raise
        except BaseException:
            self._end(Outcome())
            raise

    def _end(self, outcome: Outcome) -> Outcome:
        if self._ends_flight:
            self._shared.loads.flights.end(self._flight, outcome)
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
        return await self._begin(leased.lease)

    async def _poll(self, timer: Timer) -> Outcome:
        flight = self._flight
        wait = LeaseWait(self._terms.lease_seconds + self._shared.timeout)
        while True:
            was_missing = self.stored is None
            leased = await self._request(timer)
            if leased:
                answer = leased.found.answer
                self.stored = entry_of(answer)
                if leased.lease:
                    return await self._begin(leased.lease)
                if was_missing and self._terms.fetch_on_miss and answer.state is State.STALE_ON_ERROR:
                    # It is only a fallback. With one, the next request waits for the holder.
                    continue
                if self.stored or not self._terms.fetch_on_miss:
                    return Outcome(self.stored, token=leased.found.token)
                if answer.last_error:
                    return Outcome(backoff=answer.last_error, cutoff=math.inf)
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

    async def _load_unleased(self) -> Outcome:
        """Returns the fallback, or else a result that is not stored, because no lease fences it."""
        return Outcome(self.stored) if self.stored else await self._begin(None)

    async def _begin(self, lease: Lease | None) -> Outcome:
        """Runs the flight's first load."""
        flight = self._flight
        flight.lease = lease
        flight.has_holder = lease is not None
        flight.admit_for(self._terms.lease_seconds)
        if lease:
            renewal = Renewal(self._client, flight, lease)
            flight.stop_renewing = renewal.stop
            renewal.start()
        flight.begin_load()
        return await self._load()

    async def _load(self) -> Outcome:
        """Returns the loader's result or error, whether or not the cluster accepts it."""
        self._ends_flight = False
        try:
            result = await self._run_job()
            request = completion(result, self._terms) if self._flight.lease else removal()
        except Exception as error:
            failure = Failure(self._flight.key, error, django_state.is_not_found(error))
        except GeneratorExit:
            raise
        except BaseException:
            await self._withdraw()
            raise
        else:
            outcome = Outcome(result.entry, cutoff=math.inf)
            if not (holder := self._settle()):
                return outcome
            if not result.matches_key:
                return await holder.abandon(outcome)
            return await holder.complete(outcome, request, result.value or b"")
        return await self._fail(failure)

    async def _fail(self, failure: Failure) -> Outcome:
        if self.has_caller_left:
            failure.error = None
            await self._withdraw()
            return Outcome()
        outcome = Outcome(failure=failure, cutoff=math.inf)
        holder = self._settle()
        if holder and not failure.is_not_found:
            return await holder.abandon(outcome)
        if holder:
            outcome = await holder.complete(outcome, removal())
        self._shared.loads.failures.keep(failure, 0)
        return outcome

    async def _withdraw(self) -> None:
        self._flight.withdraw_load()
        await self.end_if_deserted()

    def _settle(self) -> Holder | None:
        """Ends this load. Returns the means to end the lease, if there is one and this load is the first to end."""
        self._ends_flight = self._flight.end_load()
        self._flight.stop_renewing()
        return self._holder() if self._ends_flight else None

    def _holder(self) -> Holder | None:
        flight = self._flight
        return Holder(self._client, flight.lease, flight.turns.began_at) if flight.lease else None

    async def _run_job(self) -> JobResult:
        scope = nesting.Scope(self._flight.key, self._job.identity)
        with nesting.within(scope):
            result = await self._job.run()
        return replace(result, is_stale=True) if scope.has_stale_input else result


async def _abandon(leased: Leased[Lease]) -> None:
    if leased.lease:
        with contextlib.suppress(Error):
            await leased.lease.abandon()
