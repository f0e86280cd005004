"""Decides whether an attempt without a response is worth repeating elsewhere."""

from __future__ import annotations

import time
from typing import Callable

from google.protobuf.message import Message

from .attempt import Attempt
from .contract import may_wait, transfer_seconds
from .race import race
from .retry import Kind
from .waiting import Probe, Waiting


async def has_stalled(waiting: Waiting, attempt: Attempt, kind: Kind, request: Message, is_balanced: bool) -> bool:
    """Probes the attempt's node. `is_balanced` means that a new connection to its address may reach another node."""
    node, interval = attempt.node, attempt.check_interval

    async def responds(probe: Callable[[], Probe], limit: float) -> bool:
        winner, _ = await race([node], lambda _: probe(), waiting.sleep, limit)
        return winner is not None

    sent = attempt.sent
    line = sent.line if sent else attempt.connection
    probe = sent.line.ping if sent else lambda: waiting.probe(attempt.connection)
    attempt.is_responsive = await responds(probe, interval / 2)
    is_transfer = attempt.has_begun() or attempt.age < transfer_seconds(request)
    if attempt.is_responsive:
        # The node may be cut off from the leader, or frozen behind a proxy. A read more likely awaits its origin.
        return not (is_transfer or may_wait(request)) and (kind is Kind.WRITE or attempt.age >= 2 * interval)
    # The probe may be queued behind data, and a second transfer would halve the speed of the first.
    if time.monotonic() < line.delivered_at + interval:
        return False
    if not (is_transfer or line.is_receiving()):
        return True
    if is_balanced:
        return not attempt.has_begun() and attempt.timer.left() < attempt.timer.total / 3
    node.reconnect(attempt.generation)
    return not await responds(lambda: waiting.probe(waiting.connection(node)), interval)
