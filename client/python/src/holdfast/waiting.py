"""How calls wait: blocking their thread, or in an event loop. All else is written once, as coroutines, and knows
neither.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Callable, Protocol, TypeVar

from google.protobuf.message import Message

from .attempt import Attempt
from .channels import Connection
from .contract import Method
from .deadline import Timer
from .route import Node

T = TypeVar("T")
#: Starts a piece of background work.
Work = Callable[[], Coroutine[Any, Any, Any]]


class Stream(Protocol):
    async def read(self, silence: float) -> Any | None:
        """The next message, or None at the end. Raises `Error`, also when none comes for so many seconds."""

    def cancel(self) -> None: ...


class Probe(Protocol):
    """A health check in flight: a gRPC future or an asyncio task."""

    def done(self) -> bool: ...

    def exception(self) -> BaseException | None: ...

    def cancel(self) -> bool: ...


class Signal(Protocol):
    """Wakes one caller, which waits once."""

    def set(self) -> None:
        """May be called from any thread."""

    async def wait(self, seconds: float) -> None: ...


class Waiting(Protocol):
    def connection(self, node: Node) -> Connection: ...

    def is_intercepted(self, connection: Connection) -> bool:
        """Returns whether a tracing library has added interceptors, which see only unary calls as such."""

    async def call(self, node: Node, method: Method, request: Message, attempt: Attempt) -> tuple[Any, Any]:
        """Returns the response and its initial metadata. Raises `grpc.RpcError`."""

    def stream(self, node: Node, method: Method, request: Message, timeout: float | None = None) -> Stream: ...

    def dial(self, node: Node) -> None:
        """Begins to connect to the node, and records the result in it."""

    def probe(self, connection: Connection) -> Probe:
        """Starts a health check, connecting first if needed."""

    def later(self, delay: float, work: Work) -> Callable[[], object]:
        """Starts the work after so many seconds, beside the caller. Returns a function that calls it off."""

    async def sleep(self, seconds: float) -> None: ...

    async def result(self, make: Callable[[], Any]) -> Any:
        """Of a function of the caller's."""

    def signal(self) -> Signal: ...

    def event_loop(self) -> asyncio.AbstractEventLoop | None:
        """Returns the loop that the caller runs in, or None if calls block."""

    async def shield(
        self, work: Coroutine[Any, Any, T], is_wanted: Callable[[], object], on_cancel: Callable[[], None], waits: bool
    ) -> T:
        """Runs `work` in the caller's context. If the caller is cancelled, it continues as long as `is_wanted`.

        :param waits: Whether the cancelled caller waits for the end of `work`.
        """

    def can_defer(self) -> bool:
        """Whether background work can be expected to continue after the current call returns."""

    def has_room(self) -> bool:
        """Whether one more thing can be done in the background."""

    def start(self, work: Work) -> bool:
        """Does it in the background, if there is room. Work that is cancelled may be run once more."""

    def clean_up(self, work: Work) -> None:
        """Like `start`, for brief work that runs no application code. It has a much higher limit than refreshes."""

    def renew(self) -> None:
        """In a child process: lets go of the parent's connections."""

    def finish(self, timer: Timer) -> None:
        """Blocks until the background work has ended, or the time is up."""

    async def close(self) -> None: ...


def finished(work: Coroutine[Any, Any, T]) -> T:
    """Runs to its end what waits only by blocking."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    work.close()
    raise RuntimeError("a blocking call tried to wait on an event loop")
