"""The read with which every get-or-load begins. A hit needs nothing else, so it builds no job and no flight."""

from __future__ import annotations

import math
from typing import NamedTuple

from ..answer import Answer, Found, is_current
from ..deadline import Timer
from ..error import Error
from ..lease import Leases
from ..near.store import HITS_PER_TURN
from ..times import Seconds, seconds
from .outage import Send


class Unserved(NamedTuple):
    """A read whose result is missing or due."""

    answer: Answer[bytes] | None
    is_reachable: bool
    #: The call's timer.
    timer: Timer


async def read_key(client: Leases, key: bytes, limit: Timer | Seconds | None) -> Found | Unserved:
    """Returns the stored result if it can be served as it is. `limit` is the call's timeout, or its running timer."""
    shared = client._shared
    if near := shared.exchanges.near:
        if near.hits > HITS_PER_TURN:
            await near.yield_turn(shared.waiting)
        if found := near.look_up(key, client._session):
            return found
    timer = limit if isinstance(limit, Timer) else Timer(math.inf if limit is None else seconds(limit))
    try:
        found = await shared.loads.reads.request(client._impatient(), _getter(key), timer)
    except Error:
        # The lease request reports the error too, unless it was about a session from before a restore.
        return Unserved(None, True, timer)
    if found is None:
        return Unserved(None, False, timer)
    return found if is_current(found) else Unserved(found.answer, True, timer)


def _getter(key: bytes) -> Send[Found]:
    return lambda client, timeout: client._get_remote(key, Timer(timeout))
