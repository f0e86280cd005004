"""Tracks the loaders that the current thread or task runs within."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator
from dataclasses import dataclass

from ..answer import State


@dataclass
class Scope:
    """One run of a loader."""

    key: bytes
    #: Identifies a cached function. None for a callback.
    function: object
    #: A task that the loader started inherits the scope, and may outlive it.
    is_running: bool = True
    has_stale_input: bool = False


_scopes: contextvars.ContextVar[tuple[Scope, ...]] = contextvars.ContextVar("holdfast_loaders", default=())


def enclosing() -> list[Scope]:
    return [scope for scope in _scopes.get() if scope.is_running]


@contextlib.contextmanager
def within(scope: Scope) -> Iterator[None]:
    previous = _scopes.set((*enclosing(), scope))
    try:
        yield
    finally:
        scope.is_running = False
        # The coroutine of a closed event loop ends in another context.
        with contextlib.suppress(ValueError):
            _scopes.reset(previous)


def record_input(state: State) -> None:
    """Notes that the enclosing loaders got a result in this state."""
    if state in (State.STALE, State.STALE_ON_ERROR):
        for scope in enclosing():
            scope.has_stale_input = True
