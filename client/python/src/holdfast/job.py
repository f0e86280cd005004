"""Jobs: the application code that computes one key's value, in the caller's own call or in the background."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Callable, Protocol

from .answer import State
from .arguments import Arguments, Originals
from .deadline import Timer
from .loading.result import Entry, Loaded, NotFound
from .naming import Naming
from .serializer import Serializer
from .times import Seconds
from .value import Bytes, as_bytes, as_tuple
from .waiting import Waiting

_log = logging.getLogger("holdfast")

#: How long a function is refreshed in the foreground after its arguments changed under a background refresh.
_FOREGROUND_SECONDS = 600


@dataclass(frozen=True)
class JobResult:
    #: None for "not found".
    value: bytes | None
    tags: Iterable[str]
    ttl: Seconds | None = None
    #: False if the value may belong to another key, and so must not be stored.
    matches_key: bool = True
    #: True if the loader used a stale value of another key.
    is_stale: bool = False

    @staticmethod
    def of(returned: object, encode: Callable[[Any], Bytes], tags: Iterable[str]) -> JobResult:
        """Converts a loader's return value. `tags` are those of the call."""
        result = returned if isinstance(returned, (Loaded, NotFound)) else Loaded(returned)
        value = as_bytes(encode(result.value)) if isinstance(result, Loaded) else None
        return JobResult(value, itertools.chain(tags, as_tuple(result.tags)), result.ttl)

    @property
    def entry(self) -> Entry[bytes | None]:
        if self.value is None:
            return Entry(None, State.NEGATIVE)
        return Entry(self.value, State.STALE if self.is_stale else State.FRESH)


class Job(Protocol):
    @property
    def identity(self) -> object:
        """The same object for all calls of a cached function, and None for a callback."""

    async def run(self) -> JobResult: ...

    def detach(self) -> Job | None:
        """Returns a job that can run after the call has returned, or None if that would not be safe."""


@dataclass
class CallbackJob:
    """The callback of `get_or_load`, which takes no arguments."""

    callback: Callable[[], Awaitable[object]]
    tags: tuple[str, ...]
    identity: None = None

    async def run(self) -> JobResult:
        return JobResult.of(await self.callback(), as_bytes, self.tags)

    def detach(self) -> Job:
        return self


@dataclass
class FunctionState:
    """The state that all calls of a cached function share."""

    naming: Naming
    serializer: Serializer
    waiting: Waiting
    foreground: Timer = field(default_factory=lambda: Timer(0))


@dataclass(frozen=True)
class FunctionJob:
    """One call of a cached function."""

    function: Callable[..., Any]
    state: FunctionState
    key: bytes
    arguments: Arguments
    is_detached: bool = False
    originals: Originals | None = None

    @property
    def identity(self) -> object:
        return self.state

    async def run(self) -> JobResult:
        originals = self.originals
        if originals and originals.objects and originals.are_unchanged():
            try:
                result = await self._run(originals.arguments.copy(originals.objects))
                if originals.are_unchanged():
                    return result
            except Exception:
                if originals.are_unchanged():
                    raise
        # A detached job may run twice, and the function may modify its arguments.
        return await self._run(self.arguments.copy() if self.is_detached else self.arguments)

    async def _run(self, arguments: Arguments) -> JobResult:
        matches_key = self._matches_key()
        result = await self.state.waiting.result(lambda: self.function(*arguments.positional, **arguments.kwargs))
        if self.is_detached and not (matches_key and self._matches_key()):
            matches_key = False
            self.state.foreground = Timer(_FOREGROUND_SECONDS)
            _log.warning("the key for %r changed during a refresh: now refreshing in the foreground", self.function)
        tags = self.state.naming.tags(arguments.positional, arguments.kwargs)
        return replace(JobResult.of(result, self.state.serializer.dumps, tags), matches_key=matches_key)

    def detach(self) -> Job | None:
        if self.state.foreground.left():
            return None
        try:
            job = replace(self, arguments=self.arguments.copy(), is_detached=True, originals=Originals(self.arguments))
        except Exception:
            _log.debug("the arguments of %r cannot be copied", self.function, exc_info=True)
            return None
        return job if job._matches_key() else None

    def _matches_key(self) -> bool:
        try:
            return self.state.naming.key(self.arguments.positional, self.arguments.kwargs) == self.key
        except Exception:
            # The key could be computed at the call, so something that it depends on has changed.
            return False
