"""Lists the cluster's members."""

from __future__ import annotations

import functools

from .call import Call
from .discovery import Member, list_members
from .handle import Handle
from .retry import Kind
from .times import Seconds


class Members(Handle):
    async def members(self, *, timeout: Seconds | None = None) -> tuple[Member, ...]:
        """Returns the cluster's members as one node knows them. Works without a quorum, and without `discover`.

        :param timeout: This call's total time instead of the client's.
        """
        shared = self._shared
        call = Call(shared.routes, self._patience, shared.waiting.sleep, Kind.READ, self._timer(timeout))
        return await call.run(functools.partial(list_members, shared.waiting))
