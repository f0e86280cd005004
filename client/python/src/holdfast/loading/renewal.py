"""Renews a lease from the sidecar while its flight loads."""

from __future__ import annotations

import logging
from typing import Callable

from .. import contract
from ..error import Error
from ..lease import Lease, Leases
from ..retry import Kind
from ..v1 import cache_pb2 as v1
from .flight import Flight

_log = logging.getLogger("holdfast")


class Renewal:
    """Renews the lease, and closes its flight to waiters if the lease is lost."""

    def __init__(self, client: Leases, flight: Flight, lease: Lease) -> None:
        self._client = client
        self._flight = flight
        self._lease = lease
        self._is_active = True
        self._call_off: Callable[[], object] = lambda: None

    def start(self) -> None:
        if self._lease._renew_in:
            self._schedule()

    def stop(self) -> None:
        self._is_active = False
        self._call_off()

    def _schedule(self) -> None:
        self._call_off = self._client._shared.sidecar.later(self._lease._renew_in, self._client, self._renew)

    async def _renew(self, client: Leases) -> None:
        if not self._is_active or self._flight.is_over:
            return
        # A slow or failed renewal must not delay the next one.
        self._schedule()
        if not self._flight.is_open:
            # The loader's event loop has stopped. Unless it resumes, the lease lapses.
            return
        request = v1.GetRequest(
            key=self._lease.key, lease=True, renew_lease_id=self._lease.id, fetch_on_miss=v1.FETCH_ON_MISS_ASYNC
        )
        try:
            response = await client._call(Kind.WRITE, contract.GET, request, client._timer(None))
        except Error as error:
            _log.debug("failed to renew a lease: %s", error)
            return
        if response.lease.state == v1.LEASE_STATE_HELD and self._is_active:
            self._flight.admit_for(0)
