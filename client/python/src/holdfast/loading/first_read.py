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
    timer = limit if isinstance(limit, Timer) else None if limit is None else Timer(seconds(limit))
    request_timer = Timer(min(timer.left(), shared.timeout) if timer else shared.timeout)
    outage, is_reachable = shared.loads.reads, False
    try:
        if outage.is_on:
            found = await outage.request(client._impatient(), _getter(key), timer or Timer(math.inf))
        else:
            try:
                found = await client._impatient()._get_remote(key, request_timer)
            except BaseException as error:
                if not outage.note(error, request_timer):
                    raise
                found = None
            else:
                outage.is_on = False
    except Error:
        # The lease request reports the error too, unless it was about a session from before a restore.
        found, is_reachable = None, True
    if found and is_current(found):
        return found
    if timer is None:
        timer = Timer(math.inf)
        timer.began_at = request_timer.began_at
    return Unserved(found.answer, True, timer) if found else Unserved(None, is_reachable, timer)


def _getter(key: bytes) -> Send[Found]:
    return lambda client, timeout: client._get_remote(key, Timer(timeout))
