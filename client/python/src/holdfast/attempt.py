"""One request to one node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Callable

from .channels import Connection
from .deadline import Timer
from .route import Node

if TYPE_CHECKING:
    from .exchange.sent import Sent

#: The seconds between two checks of an attempt without a response. Longer than an election.
_CHECK_INTERVAL = 1.0


class Attempt:
    def __init__(self, node: Node, connection: Connection, timeout: float) -> None:
        self.node = node
        self.generation = node.asked()
        self.connection = connection
        self.timer = Timer(timeout)
        self.check_interval = min(_CHECK_INTERVAL, timeout / 4)
        #: Returns whether the response's headers have arrived, so that only its transfer remains.
        self.has_begun: Callable[[], bool] = lambda: False
        #: Whether the node answered the latest probe on this connection.
        self.is_responsive = False
        self.is_cancelled = False
        #: The request, while it is in flight on an Exchange stream instead of `connection`.
        self.sent: Sent | None = None
        self._cancel: Callable[[], object] | None = None

    @property
    def age(self) -> float:
        return self.timer.total - self.timer.left()

    def use(self, sent: Sent | None) -> None:
        self.sent = sent
        self.has_begun = sent.line.is_receiving if sent else lambda: False
        self._cancel = sent.wake if sent else None

    def on_cancel(self, cancel: Callable[[], object]) -> None:
        """Registers the function that ends the request. It may be called from another thread."""
        self._cancel = cancel
        if self.is_cancelled:
            cancel()

    def cancel(self) -> None:
        self.is_cancelled = True
        if cancel := self._cancel:
            cancel()
