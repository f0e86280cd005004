"""A client's memory of recent loads. It only saves work and waiting: the cluster's leases decide what is stored."""

from __future__ import annotations

from collections import OrderedDict

from .deadline import Timer
from .fork import LOCK
from .v1 import cache_pb2 as v1

_KEYS_MAX = 4096
#: Per key. Each lease request takes one, so only concurrent calls add up.
_INTERRUPTED_MAX = 1024


class KeyState:
    def __init__(self) -> None:
        #: Runs while a background refresh is in flight, for at most the duration of its lease.
        self.refreshing = Timer(0)
        #: Runs while that refresh has yet to learn whether it has the lease.
        self.acquiring = Timer(0)
        #: The lease duration that the job has proved to need, in seconds.
        self.lease_seconds = 0.0
        #: Runs after the cluster has refused a value, when waiting for another caller's is pointless.
        self.refused = Timer(0)
        #: Interrupted requests that may have won the lease. Repeating one recovers its lease.
        self._interrupted: list[v1.RequestId] = []

    def add_interrupted_request(self, request: v1.RequestId) -> None:
        # Without the lock, because the garbage collector may close a coroutine that calls this while the lock is held.
        self._interrupted.append(request)

    def take_interrupted_request(self, request: v1.RequestId | None = None) -> v1.RequestId | None:
        """Removes `request`, or else the latest. Only one caller gets it: two jobs under one lease defeat fencing."""
        with LOCK:
            del self._interrupted[:-_INTERRUPTED_MAX]
            if request is None:
                return self._interrupted.pop() if self._interrupted else None
            if request not in self._interrupted:
                return None
            self._interrupted.remove(request)
            return request


class LoadState:
    def __init__(self) -> None:
        #: Runs after the cluster has been unable to grant a lease.
        self.no_quorum = Timer(0)
        self._keys: OrderedDict[bytes, KeyState] = OrderedDict()

    def of(self, key: bytes) -> KeyState:
        """Returns the key's state, and evicts the least recently used one when full."""
        with LOCK:
            state = self._keys[key] = self._keys.get(key) or KeyState()
            self._keys.move_to_end(key)
            if len(self._keys) > _KEYS_MAX:
                self._keys.popitem(last=False)
        return state
