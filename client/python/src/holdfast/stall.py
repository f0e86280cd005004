"""Decides whether an attempt without a response is worth repeating elsewhere."""

from __future__ import annotations

import time

from google.protobuf.message import Message

from .attempt import Attempt
from .channels import Connection
from .contract import may_wait, transfer_seconds
from .race import race
from .retry import Kind
from .waiting import Waiting


async def has_stalled(waiting: Waiting, attempt: Attempt, kind: Kind, request: Message, is_balanced: bool) -> bool:
    """Probes the attempt's node. `is_balanced` means that a new connection to its address may reach another node."""
    node, interval = attempt.node, attempt.check_interval

    async def responds(connection: Connection, limit: float) -> bool:
        winner, _ = await race([node], lambda _: waiting.probe(connection), waiting.sleep, limit)
        return winner is not None

    attempt.is_responsive = await responds(attempt.connection, interval / 2)
    is_transfer = attempt.has_begun() or attempt.age < transfer_seconds(request)
    if attempt.is_responsive:
        # The node may be cut off from the leader, or frozen behind a proxy. A read more likely awaits its origin.
        return not (is_transfer or may_wait(request)) and (kind is Kind.WRITE or attempt.age >= 2 * interval)
    # The probe may be queued behind data, and a second transfer would halve the speed of the first.
    if time.monotonic() < attempt.connection.delivered_at + interval:
        return False
    if not (is_transfer or attempt.connection.is_receiving()):
        return True
    if is_balanced:
        return not attempt.has_begun() and attempt.timer.left() < attempt.timer.total / 3
    node.reconnect(attempt.generation)
    return not await responds(waiting.connection(node), interval)
