"""A client's memory of its loads. It only saves work and waiting: the cluster's leases decide what is stored."""

from __future__ import annotations

import time
from collections import OrderedDict

from ..answer import LastError
from ..fork import LOCK
from .flight import Flights
from .outage import Outage

_ERRORS_MAX = 1024
#: Covers the time from a loader's failure to the start of its backoff.
_ERROR_SLACK_SECONDS = 1.0
#: A node without a quorum refuses a lease at once, so every call would otherwise ask again.
_LEASE_PAUSE_SECONDS = 1.0


class LoadState:
    def __init__(self) -> None:
        self.flights = Flights()
        self.reads = Outage()
        self.leases = Outage(_LEASE_PAUSE_SECONDS)
        self._errors: OrderedDict[bytes, tuple[float, Exception]] = OrderedDict()

    def remember(self, key: bytes, error: Exception) -> None:
        """Records a loader's error, and evicts the oldest when full."""
        with LOCK:
            # Freeing an error can run the application's finalizers, so this delays it until the lock is released.
            evicted = [self._errors.pop(key, None)]
            self._errors[key] = (time.monotonic(), error)
            if len(self._errors) > _ERRORS_MAX:
                evicted.append(self._errors.popitem(last=False)[1])

    def cause_of(self, key: bytes, failure: LastError) -> Exception | None:
        """Returns the error of this client's loader, if it is recent enough to have caused the backoff."""
        remembered = self._errors.get(key)
        if not (remembered and failure.at and failure.next_attempt):
            return None
        failed_at, error = remembered
        backoff = (failure.next_attempt - failure.at).total_seconds()
        return error if time.monotonic() - failed_at <= backoff + _ERROR_SLACK_SECONDS else None
