"""Flights: each obtains one key's value for all callers of a client, in any thread or event loop."""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass

from .. import status
from ..deadline import Timer
from ..fork import LOCK
from ..mutation import lease_request_id
from ..token import Token
from ..waiting import Signal, Waiting
from .result import Entry

#: How often a waiter checks that its flight is still open. The flight's normal end wakes it at once.
_CHECK_SECONDS = 0.25
#: Covers the pause before a flight's next request.
_SLACK_SECONDS = 2.0


@dataclass(frozen=True)
class Outcome:
    """How a flight ended. By default, all its waiters start over."""

    entry: Entry[bytes | None] | None = None
    error: Exception | None = None
    #: Waiters that arrived from this time on start over, because the outcome may lack a change that they made.
    cutoff: float = -math.inf
    #: The session token that the waiters observe.
    token: Token | None = None


class Flight:
    def __init__(self, key: bytes, waiting: Waiting, timeout: float, is_background: bool = False) -> None:
        self.key = key
        #: No caller waits for a background flight.
        self.is_background = is_background
        #: The ID of all its lease requests, so that a poll recovers a lease whose response was lost.
        self.request_id = lease_request_id()
        #: Set while the flight holds the lease, or knows that another client does.
        self.has_holder = False
        #: The callers other than the starter.
        self.waiters: set[Signal] = set()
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

    async def wait(self, waiting: Waiting, timer: Timer) -> Outcome:
        """Returns the outcome. Raises `Deadline` if `timer` runs out.

        The timer applies only to a load under a lease. Any other replaces a load that the caller would run itself.
        """
        signal = waiting.signal()
        self.waiters.add(signal)
        try:
            while self.is_open:
                if self.has_holder and not timer.left():
                    raise status.deadline(timer.total)
                await signal.wait(min(timer.left() or math.inf, _CHECK_SECONDS))
        finally:
            self.waiters.discard(signal)
        return self.outcome or Outcome()


class Flights:
    """The latest flight of each key."""

    def __init__(self) -> None:
        self._flights: OrderedDict[bytes, Flight] = OrderedDict()

    def open(self, key: bytes) -> Flight | None:
        flight = self._flights.get(key)
        return flight if flight and flight.is_open else None

    def join(self, new: Flight, overtakes: bool = False) -> Flight:
        """Returns the key's open flight, or else registers and returns `new`, which the caller must then run."""
        with LOCK:
            current = self._flights.get(new.key)
            if current and current.is_open and not overtakes and (new.is_background or not current.is_background):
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
        for signal in flight.waiters.copy():
            signal.set()
