"""A client's memory of its loads. It only saves work and waiting: the cluster's leases decide what is stored."""

from __future__ import annotations

from .failures import Failures
from .flight import Flights
from .outage import Outage

#: A node without a quorum refuses a lease at once, so every call would otherwise ask again.
_LEASE_PAUSE_SECONDS = 1.0


class LoadState:
    def __init__(self) -> None:
        self.flights = Flights()
        self.failures = Failures()
        self.reads = Outage()
        self.leases = Outage(_LEASE_PAUSE_SECONDS)
