"""Flights: each obtains one key's value for all callers of a client, in any thread or event loop."""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Callable

from .. import status
from ..answer import LastError
from ..deadline import Timer
from ..fork import LOCK
from ..mutation import lease_request_id
from ..token import Token
from ..waiting import Signal, Waiting
from .failures import Failure
from .result import Entry
from .turns import SLOW_SECONDS, Turns

if TYPE_CHECKING:
    from ..lease import Lease

#: How often a waiter checks its flight. The flight's normal end, or a caller that leaves, wakes it at once.
_CHECK_SECONDS = 0.25
#: Covers the pause before a flight's next request.
_SLACK_SECONDS = 2.0


@dataclass(frozen=True)
class Outcome:
    """How a flight ended. By default, all its waiters start over."""

    entry: Entry[bytes | None] | None = None
    failure: Failure | None = None
    #: An earlier load has failed, and no other may start yet.
    backoff: LastError | None = None
    #: Waiters that arrived from this time on start over, because the outcome may lack a change that they made.
    cutoff: float = -math.inf
    #: The session token that the waiters observe.
    token: Token | None = None


class Flight:
    def __init__(self, key: bytes, waiting: Waiting, timeout: float, is_background: bool = False) -> None:
        self.key = key
        #: No caller waits for a background flight.
        self.is_background = is_background
        #: Set while a background flight that follows an invalidation waits for the caller that needs its value.
        self.awaits_caller = False
        #: The ID of all its lease requests, so that a poll recovers a lease whose response was lost.
        self.request_id = lease_request_id()
        #: Set while the flight holds the lease, or knows that another client does.
        self.has_holder = False
        #: The lease of all its loads, if the cluster granted one.
        self.lease: Lease | None = None
        self.stop_renewing: Callable[[], None] = lambda: None
        self.turns = Turns()
        #: The callers whose loader is not running, oldest first.
        self.waiters: dict[object, Signal] = {}
        #: Cleared when the client changes the key, which a later caller must see.
        self.admits_callers = True
        #: When the client first changed a tag. A later caller keeps the load running, but does not take its outcome.
        self.tag_changed_at = math.inf
        self.outcome: Outcome | None = None
        self._loop = waiting.event_loop()
        self._timeout = timeout
        self.admit_for_request()

    @property
    def is_open(self) -> bool:
        """Whether callers can expect an outcome."""
        return not self.is_over and (self._loop is None or self._loop.is_running())

    @property
    def is_over(self) -> bool:
        """Whether the flight has ended, is overdue, or has lost its lease or its event loop."""
        return self.outcome is not None or not self._admission.left() or self._is_orphan

    @property
    def _is_orphan(self) -> bool:
        return self.outcome is None and self._loop is not None and self._loop.is_closed()

    def admit_for(self, seconds: float) -> None:
        """Limits the next step. If it takes longer, the waiters start over."""
        self._admission = Timer(seconds)

    def admit_for_request(self) -> None:
        self.admit_for(self._timeout + _SLACK_SECONDS)

    def admits(self, new: Flight, is_reachable: bool) -> bool:
        """Returns whether the caller that would start `new` joins this flight instead."""
        # Without the cluster, a caller that cannot take the outcome has no reason to wait for it.
        is_useful = self.tag_changed_at == math.inf or (is_reachable and self.has_holder)
        return self.is_open and self.admits_callers and is_useful and (new.is_background or not self.is_background)

    def adopt(self) -> bool:
        """Returns True for the one caller that waits for this background load as for its own."""
        with LOCK:
            awaits_caller, self.awaits_caller = self.awaits_caller, False
            return awaits_caller

    def is_wanted(self) -> bool:
        """Returns whether a load whose caller has left should continue. At most one such load runs."""
        return bool(self.waiters) or (self.turns.running > 1 and not self.turns.is_settled)

    async def wait(self, waiting: Waiting, timer: Timer) -> Outcome | None:
        """Returns the outcome, or None if the caller must now run its own loader.

        The end of `timer` raises `Deadline`. Without a lease, it only requests another load, because the caller would
        otherwise have loaded for itself.
        """
        waiter = object()
        short_wait = Timer(SLOW_SECONDS)
        try:
            while True:
                signal = self.waiters[waiter] = waiting.signal()
                if not self.is_open:
                    return self.outcome or Outcome()
                if not timer.left():
                    if self.has_holder:
                        raise status.deadline(timer.total)
                    if not short_wait.left():
                        self.turns.request()
                if self._takes_turn(waiter, waiting):
                    return None
                await signal.wait(min(timer.left() or math.inf, _CHECK_SECONDS))
        except BaseException:
            if not short_wait.left():
                self.turns.request()
            raise
        finally:
            self.waiters.pop(waiter, None)
            self.wake_newest()

    def begin_load(self) -> None:
        with LOCK:
            self.turns.begin(time.monotonic())

    def end_load(self) -> bool:
        """Records that a load has an outcome. Returns True for the first, which must end the lease and the flight."""
        with LOCK:
            self.turns.running -= 1
            return self.turns.settle()

    def withdraw_load(self) -> None:
        """Records that a load has ended without an outcome."""
        with LOCK:
            self.turns.running -= 1
            self.turns.request()
            if self.turns.is_vacant:
                # The waiters do not depend on the loader's event loop any more.
                self._loop = None
        self.wake_newest()

    def settle_if_deserted(self) -> bool:
        """Returns True, once, if no load and no waiter is left. The caller must then end the lease and the flight."""
        with LOCK:
            return self.turns.is_vacant and not self.waiters and self.turns.settle()

    def wake(self) -> None:
        for signal in self.waiters.copy().values():
            signal.set()

    def wake_newest(self) -> None:
        if self.turns.is_due(time.monotonic()) and (waiters := self.waiters.copy()):
            waiters.popitem()[1].set()

    def _takes_turn(self, waiter: object, waiting: Waiting) -> bool:
        """The newest waiter loads, because it probably has the most time left."""
        now = time.monotonic()
        with LOCK:
            if not (self.turns.is_due(now) and waiter is next(reversed(self.waiters.copy()))):
                return False
            if self.turns.is_vacant:
                self._loop = waiting.event_loop()
            self.turns.begin(now)
            return True


class Flights:
    """The latest flight of each key."""

    def __init__(self) -> None:
        self._flights: OrderedDict[bytes, Flight] = OrderedDict()

    def open(self, key: bytes) -> Flight | None:
        flight = self._flights.get(key)
        return flight if flight and flight.is_open else None

    def join(self, new: Flight, overtakes: bool = False, is_reachable: bool = True) -> Flight:
        """Returns the key's open flight, or else registers and returns `new`, which the caller must then run."""
        with LOCK:
            current = self._flights.get(new.key)
            if current and not overtakes and current.admits(new, is_reachable):
                return current
            if current and current._is_orphan:
                # Its closed event loop can neither complete nor abandon the lease. The same request wins it again.
                new.request_id = current.request_id
            self._flights[new.key] = new
            self._flights.move_to_end(new.key)
            # Orphans never end, so new flights evict them.
            oldest = next(iter(self._flights.values()))
            if oldest.is_over:
                del self._flights[oldest.key]
        return new

    def end(self, flight: Flight, outcome: Outcome) -> None:
        with LOCK:
            flight.outcome = outcome
            if self._flights.get(flight.key) is flight:
                del self._flights[flight.key]
        flight.wake()

    def close(self, key: bytes) -> None:
        """Makes later callers of the key start another flight."""
        if flight := self._flights.get(key):
            flight.admits_callers = False

    def close_many(self, tag: str, prefix: bytes) -> None:
        """Closes the flights under a prefix. A tag may concern any flight, whose result's tags are not known yet."""
        now = time.monotonic()
        with LOCK:
            for flight in self._flights.values():
                if tag:
                    flight.tag_changed_at = min(flight.tag_changed_at, now)
                elif flight.key.startswith(prefix):
                    flight.admits_callers = False
