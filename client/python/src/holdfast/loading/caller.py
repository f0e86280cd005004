"""One get-or-load call: reads the key, and then returns the stored result, or starts or joins the key's flight.

fresh          returned
due or stale   returned, and refreshed in the background
too old        the fallback: returned if another caller is loading, or this caller's load fails
missing        the flight's outcome
"""

from __future__ import annotations

import logging
import math
import time

from ..answer import Answer, State
from ..deadline import Timer
from ..error import Error
from ..job import Job
from ..lease import Leases
from ..times import Seconds, seconds, span
from .flight import Flight, Outcome
from .outage import OUT_OF_REACH
from .result import PENDING, Entry, entry_of
from .runner import Runner, is_loading
from .terms import Terms

_log = logging.getLogger("holdfast")

_POLL_SECONDS = 0.002


class Load:
    def __init__(self, client: Leases, key: bytes, job: Job, terms: Terms) -> None:
        self._client = client._impatient()
        self._waiting = client._shared.waiting
        self._loads = client._shared.loads
        self._job = job
        self._terms = terms
        self.key = key

    async def run(self, timeout: Seconds | None = None) -> Entry[bytes | None]:
        """`timeout` limits the wait for the cluster and for another caller's load."""
        arrived_at = time.monotonic()
        timer = Timer(math.inf if timeout is None else seconds(timeout))
        while True:
            answer, is_reachable = await self._read(timer)
            stored = entry_of(answer) if answer else None
            if answer and self._is_served(answer, stored):
                return stored or PENDING
            if is_loading(self.key):
                return stored or ((await self._job.run()).entry if self._terms.fetch_on_miss else PENDING)

            own = self._flight()
            flight = self._loads.flights.join(own)
            if flight is own:
                runner = Runner(self._client, own, self._job, self._terms, stored)
                outcome = await self._waiting.shield(runner.obtain(timer, is_reachable), own.waiters.__len__)
                return self._result(outcome, runner.stored)
            # In an outage, nothing would replace the placeholder, so even a caller without `fetch_on_miss` waits.
            if stored or not (self._terms.fetch_on_miss or not is_reachable or self._loads.leases.is_on):
                return stored or PENDING
            if entry := await self._wait(flight, arrived_at, timer):
                return entry

    async def refresh(self) -> Entry[bytes | None]:
        """Loads now if the key is due. Returns the stored result instead if another caller holds the lease."""
        flight = self._loads.flights.join(self._flight(), overtakes=True)
        runner = Runner(self._client, flight, self._job, self._terms)
        outcome = await self._waiting.shield(runner.refresh(), flight.waiters.__len__)
        if outcome.error:
            raise outcome.error
        return outcome.entry or PENDING

    async def refresh_soon(self) -> None:
        """Refreshes in the background where that is possible, and otherwise now. Failures are only logged."""
        if not (self._waiting.can_defer() and self._defer(None)):
            flight = self._loads.flights.join(self._flight(), overtakes=True)
            await self._waiting.shield(self._refresh_quietly(flight, self._job, None), flight.waiters.__len__)

    async def await_lease_request(self) -> None:
        """Lets an earlier call's background refresh take its lease, so that an invalidation after this fences it."""
        flight = self._loads.flights.open(self.key)
        while flight and flight.is_background and flight.is_open and not flight.has_holder:
            await self._waiting.sleep(_POLL_SECONDS)

    async def _read(self, timer: Timer) -> tuple[Answer[bytes] | None, bool]:
        """Returns the key's answer, and whether the cluster is reachable."""
        try:
            found = await self._loads.reads.request(
                self._client, lambda client, timeout: client.get(self.key, timeout=timeout), timer
            )
        except Error:
            # The lease request reports the error too, unless it was about a session from before a restore.
            return None, True
        return (found.answer, True) if found else (None, False)

    def _is_served(self, answer: Answer[bytes], stored: Entry[bytes | None] | None) -> bool:
        """Returns whether the caller needs no load. Starts a background refresh if one is due."""
        if stored is None:
            # Without a lease, a background load could not be stored.
            return not (self._terms.fetch_on_miss or self._loads.leases.is_on) and self._defer_once(0)
        if stored.state in (State.FRESH, State.NEGATIVE) and not answer.refresh_due:
            return True
        threshold = self._terms.fetch_on_stale_threshold
        is_too_old = stored.state is State.STALE_ON_ERROR or (threshold is not None and stored.age > span(threshold))
        return not is_too_old and self._defer_once(answer.version)

    async def _wait(self, flight: Flight, arrived_at: float, timer: Timer) -> Entry[bytes | None] | None:
        """Returns the caller's result, or None if it must start over."""
        outcome = await flight.wait(self._waiting, timer)
        if outcome.token:
            self._client.see(outcome.token)
        return self._result(outcome, None) if arrived_at < outcome.cutoff else None

    def _result(self, outcome: Outcome, fallback: Entry[bytes | None] | None) -> Entry[bytes | None]:
        if outcome.error:
            if fallback is None and self._terms.fetch_on_miss:
                raise outcome.error
            _log.error("failed to compute a value; serving the stored one", exc_info=outcome.error)
        return outcome.entry or fallback or PENDING

    def _flight(self, is_background: bool = False) -> Flight:
        return Flight(self.key, self._waiting, self._client._shared.timeout, is_background)

    def _defer_once(self, version: int) -> bool:
        """Like `_defer`, but leaves the refresh to a later call if it is in flight or cannot start now."""
        if not self._waiting.can_defer():
            return False
        if self._loads.flights.open(self.key) or self._loads.leases.is_busy or not self._waiting.has_room():
            return True
        return self._defer(version)

    def _defer(self, version: int | None) -> bool:
        """Starts `Runner.refresh` in the background. Returns False if the caller has to load."""
        job, flights = self._job.detach(), self._loads.flights
        if job is None:
            return False
        flight = self._flight(is_background=True)
        if flights.join(flight, overtakes=version is None) is not flight:
            return True

        async def work() -> None:
            current = flight
            if flight.is_over:
                # The first run was interrupted by the end of its event loop. The same request recovers its lease.
                current = self._flight(is_background=True)
                current.request_id = flight.request_id
                flights.join(current, overtakes=True)
            await self._refresh_quietly(current, job, version)

        if not self._waiting.start(work):
            flights.end(flight, Outcome())
        return True

    async def _refresh_quietly(self, flight: Flight, job: Job, version: int | None) -> None:
        try:
            error = (await Runner(self._client, flight, job, self._terms).refresh(version)).error
        except OUT_OF_REACH as unreachable:
            _log.warning("the cluster is unreachable: %s", unreachable)
            return
        except Exception as failure:
            error = failure
        if error:
            _log.error("failed to compute a value in the background", exc_info=error)
