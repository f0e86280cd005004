"""One get-or-load call: after its first read, it returns the stored result, or starts or joins the key's flight.

fresh          returned
due or stale   the fallback: returned if another caller is loading, or this caller's load fails
               in background mode, returned and refreshed behind the call
too old        the same, but the node first waits for another caller's load
missing        the flight's outcome
"""

from __future__ import annotations

import logging
import time

import grpc

from ..answer import Answer, Found, LastError, State
from ..deadline import Timer
from ..error import Failing
from ..job import Job
from ..lease import Leases
from ..times import span
from . import nesting
from .first_read import Unserved, read_key
from .flight import Flight, Outcome
from .outage import OUT_OF_REACH
from .result import PENDING, Entry, as_entry, entry_of
from .runner import Runner
from .terms import Terms
from .turns import SLOW_SECONDS

_log = logging.getLogger("holdfast")

_POLL_SECONDS = 0.002
_ADOPTION_POLL_SECONDS = 0.01
_CURRENT = (State.FRESH, State.NEGATIVE)


class Load:
    def __init__(self, client: Leases, key: bytes, job: Job, terms: Terms) -> None:
        self._client = client._impatient()
        self._waiting = client._shared.waiting
        self._loads = client._shared.loads
        self._job = job
        self._terms = terms
        #: Set after waiting for a load that predates the client's change of a tag. Its stale value is of no use.
        self._follows_change = False
        self.key = key

    async def run(self, read: Found | Unserved) -> Entry[bytes | None]:
        """Continues a call after its first read."""
        while isinstance(read, Unserved):
            if entry := await self._serve(*read):
                return entry
            read = await read_key(self._client, self.key, read.timer)
        return as_entry(read.answer)

    async def refresh(self) -> Entry[bytes | None]:
        """Loads now if the key is due. Returns the stored result instead if another caller holds the lease."""
        flight = self._loads.flights.join(self._flight(), overtakes=True)
        runner = Runner(self._client, flight, self._job, self._terms)
        outcome = await runner.refresh()
        if outcome.failure and outcome.failure.error:
            raise outcome.failure.error
        return outcome.entry or PENDING

    async def refresh_soon(self) -> None:
        """Refreshes in the background where that is possible, and otherwise now. Failures are only logged."""
        if self._is_foreground() or not (self._waiting.can_defer() and self._defer(None)):
            flight = self._loads.flights.join(self._flight(), overtakes=True)
            await self._refresh_quietly(flight, self._job, None)

    async def await_lease_request(self) -> None:
        """Lets an earlier call's background refresh take its lease, so that an invalidation after this fences it."""
        flight = self._loads.flights.open(self.key)
        while flight and flight.is_background and flight.is_open and not flight.has_holder:
            await self._waiting.sleep(_POLL_SECONDS)

    async def _serve(
        self, answer: Answer[bytes] | None, is_reachable: bool, timer: Timer
    ) -> Entry[bytes | None] | None:
        """Returns the caller's result for a key that is missing or due, or None if it must read the key again."""
        stored = entry_of(answer) if answer else None
        if self._follows_change and stored and stored.state not in _CURRENT:
            answer, stored = None, None
        if scopes := [scope for scope in nesting.enclosing() if scope.key == self.key]:
            return await self._reenter(stored, scopes)
        if answer and self._is_deferred(answer, stored):
            return stored or PENDING
        if _is_too_old(stored) and await self._await_own_refresh(timer):
            return None
        if entry := await self._share(stored, is_reachable, timer.began_at, timer):
            nesting.record_input(entry.state)
        return entry

    def _is_foreground(self) -> bool:
        return self._terms.foreground is not False or bool(nesting.enclosing())

    async def _await_own_refresh(self, timer: Timer) -> bool:
        """Returns whether it has waited for a refresh that `refresh_soon` began. The node would not wait as long."""
        flight = self._loads.flights.open(self.key)
        if not (flight and flight.adopt()):
            return False
        # Half of the time is left for reading the result.
        patience = Timer(timer.left() / 2)
        while flight.is_open and patience.left():
            await self._waiting.sleep(min(_ADOPTION_POLL_SECONDS, patience.left()))
        return True

    def _is_deferred(self, answer: Answer[bytes], stored: Entry[bytes | None] | None) -> bool:
        """Returns whether the caller need not wait for a key that is missing or due. Starts the background load."""
        if stored is None:
            # Without a lease, a background load could not be stored.
            return not (self._terms.fetch_on_miss or self._loads.leases.is_on) and self._defer_once(0)
        terms = self._terms
        threshold = terms.fetch_on_stale_threshold
        # A caller that does not even wait on a miss waits only past a window of its own choice.
        heeds_window = terms.fetch_on_miss or terms.stale_while_revalidate is not None
        is_too_old = (heeds_window and _is_too_old(stored)) or (threshold is not None and stored.age > span(threshold))
        return not (is_too_old or self._is_foreground()) and self._defer_once(answer.version)

    async def _reenter(self, stored: Entry[bytes | None] | None, scopes: list[nesting.Scope]) -> Entry[bytes | None]:
        """Serves a call within a loader of the same key, for which it must not wait."""
        # A cached function that calls itself asks for its previous result.
        is_recursion = any(scope.function and scope.function is self._job.identity for scope in scopes)
        if stored and (is_recursion or stored.state in _CURRENT):
            return stored
        return (await self._job.run()).entry if stored or self._terms.fetch_on_miss else PENDING

    async def _share(
        self, stored: Entry[bytes | None] | None, is_reachable: bool, arrived_at: float, timer: Timer
    ) -> Entry[bytes | None] | None:
        """Starts or joins the key's flight. Returns the caller's result, or None if it must start over."""
        own = self._flight()
        flight = self._loads.flights.join(own, is_reachable=is_reachable)
        if _is_too_old(stored):
            # Another caller's load may hang, so this one leaves the wait to the node, which limits it.
            flight = own
        runner = Runner(self._client, flight, self._job, self._terms, stored)
        if flight is own:
            return self._result(await runner.obtain(timer, is_reachable), runner.stored)
        # In an outage, nothing would replace the placeholder, so even a caller without `fetch_on_miss` waits.
        if stored or not (self._terms.fetch_on_miss or not is_reachable or self._loads.leases.is_on):
            return stored or PENDING
        try:
            outcome = await flight.wait(self._waiting, timer)
        except GeneratorExit:
            raise
        except BaseException:
            await runner.end_if_deserted()
            raise
        if outcome is None:
            return self._result(await self._take_turn(flight, runner), None)
        if outcome.token:
            self._client.see(outcome.token)
        self._follows_change = arrived_at >= flight.tag_changed_at
        return None if self._follows_change or arrived_at >= outcome.cutoff else self._result(outcome, None)

    async def _take_turn(self, flight: Flight, runner: Runner) -> Outcome:
        """Runs the loader in this task, unless loads keep ending with their callers and so might never finish."""
        is_slow = time.monotonic() - flight.turns.began_at >= SLOW_SECONDS
        if flight.turns.running > 1 or not is_slow or self._terms.foreground or nesting.enclosing():
            return await runner.take_turn()

        def leave() -> None:
            runner.has_caller_left = True
            flight.turns.request()
            flight.wake_newest()

        return await self._waiting.shield(runner.take_turn(), flight.is_wanted, leave, self._is_foreground())

    def _result(self, outcome: Outcome, fallback: Entry[bytes | None] | None) -> Entry[bytes | None] | None:
        """Returns None if the outcome's error has expired."""
        is_fatal = fallback is None and self._terms.fetch_on_miss
        if outcome.backoff and is_fatal:
            raise self._failing(outcome.backoff)
        if failure := outcome.failure:
            if failure.error is None:
                return None
            if is_fatal or (failure.is_not_found and self._terms.fetch_on_miss):
                raise failure.error
            _log.error("failed to compute a value; serving the stored one", exc_info=failure.error)
        return outcome.entry or fallback or PENDING

    def _failing(self, backoff: LastError) -> Failing:
        error = Failing("the last load failed; retry later", code=grpc.StatusCode.UNAVAILABLE, reason="FAILING")
        error.last_error = backoff
        error.__cause__ = self._loads.failures.cause_of(self.key)
        return error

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
        flight.awaits_caller = version is None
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
            failure = (await Runner(self._client, flight, job, self._terms).refresh(version)).failure
        except OUT_OF_REACH as unreachable:
            _log.warning("the cluster is unreachable: %s", unreachable)
        except Exception:
            _log.exception("failed to compute a value in the background")
        else:
            if failure and not failure.is_not_found:
                _log.error("failed to compute a value in the background", exc_info=failure.error)


def _is_too_old(stored: Entry[bytes | None] | None) -> bool:
    return stored is not None and stored.state is State.STALE_ON_ERROR
