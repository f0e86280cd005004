"""Functions whose results are kept in the cluster. One caller in the cluster computes each."""

from __future__ import annotations

import functools
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Callable, Generic, TypeVar, cast, overload

from .answer import Answer, Done, Found, State, Stored
from .arguments import Arguments
from .job import FunctionJob, FunctionState
from .load import Loads
from .loading.caller import Load
from .loading.first_read import read_key
from .loading.result import Entry
from .loading.terms import Terms
from .naming import Key, Naming, Tags
from .serializer import Json, Serializer
from .times import Seconds

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")
    Q = ParamSpec("Q")
else:
    # Only type checkers tell them apart, and Python 3.9 has no ParamSpec.
    P = TypeVar("P")
R = TypeVar("R")
S = TypeVar("S")

#: As django-cacheback has them.
LIFETIME = timedelta(minutes=10)
STALE_IF_ERROR = timedelta(days=30)
REFRESH_TIMEOUT = timedelta(minutes=1)
#: A Set has no default stale window. Nodes take this length for it, and so end it at an invalidation.
_DEFAULT_WINDOW_OF_SET = timedelta(milliseconds=9_999)


class Rules:
    """What a decorator says of its function."""

    def __init__(
        self,
        ttl: Seconds,
        stale_while_revalidate: Seconds | None,
        stale_if_error: Seconds | None,
        refresh_timeout: Seconds,
        fetch_on_miss: bool,
        fetch_on_stale_threshold: Seconds | None,
        placeholder: Any,
        key: Key | None,
        tags: Tags,
        serializer: Serializer | None,
        foreground: bool = False,
    ) -> None:
        self.serializer: Serializer = serializer or Json()
        self.placeholder = placeholder
        self.key = key
        self.tags = tags
        self.terms = Terms(
            ttl=ttl,
            stale_while_revalidate=stale_while_revalidate,
            stale_if_error=STALE_IF_ERROR if stale_if_error is None else stale_if_error,
            content_type=self.serializer.content_type,
            lease_timeout=refresh_timeout,
            fetch_on_miss=fetch_on_miss,
            fetch_on_stale_threshold=fetch_on_stale_threshold,
            foreground=foreground,
        )


class Cached(Generic[P, R]):
    """A cached function. Called, it gives its result from the cache, and makes it if it is the one to do so."""

    def __init__(self, client: Loads, function: Callable[P, Any], rules: Rules) -> None:
        functools.update_wrapper(self, function)
        self._client = client
        self._rules = rules
        self._naming = Naming(function, rules.key, rules.tags)
        self._state = FunctionState(self._naming, rules.serializer, client._shared.waiting)
        self._bound: tuple[Any, ...] = ()
        #: The function itself, uncached.
        self.fn = function

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        key = self._naming.key(self._bound + args, kwargs)
        read = await read_key(self._client, key, None)
        return self._decode(read if isinstance(read, Found) else await self._load(args, kwargs, key).run(read))

    async def load(self, *args: P.args, **kwargs: P.kwargs) -> Entry[R]:
        """Like a call, but also returns the result's state and age."""
        load = self._load(args, kwargs)
        entry = await load.run(await read_key(self._client, load.key, None))
        return Entry(self._decode(entry), entry.state, entry.age, entry.verified_within, entry.is_near)

    # On the class, this may also be a class method or a static method, so the arguments stay unchecked.
    @overload
    def __get__(self, instance: None, owner: Any = None) -> Cached[..., R]: ...

    @overload
    def __get__(self: Cached[Concatenate[S, Q], R], instance: S, owner: Any = None) -> CachedMethod[Q, R]: ...

    @overload
    def __get__(self, instance: Any, owner: Any = None) -> Cached[..., R]: ...

    def __get__(self, instance: Any, owner: Any = None) -> Any:
        """As a method, of its instance."""
        if instance is None:
            return self
        # `copy.copy` would cost more than a near hit.
        method = object.__new__(type(self))
        method.__dict__.update(self.__dict__, _bound=(instance,))
        return method

    async def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Done:
        """Marks the result for these arguments as stale, and recomputes it in the background if it exists. Callers wait
        for the new result, unless `stale_while_revalidate` is set. In a transaction, call this after the commit, or the
        new result may be computed from the old data.
        """
        load = self._load(args, kwargs)
        await load.await_lease_request()
        done = await self._client.invalidate(load.key)
        if done.existed:
            await load.refresh_soon()
        return done

    async def refresh(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Makes the result for these arguments now, be it stale or not; or what there is, if somebody else makes it at
        this moment.
        """
        load = self._load(args, kwargs)
        await load.await_lease_request()
        await self._client.invalidate(load.key)
        return self._decode(await load.refresh())

    async def raw_get(self, *args: P.args, **kwargs: P.kwargs) -> Answer[R] | None:
        """What is stored for these arguments, with its state, age and version; None if nothing is. It never begins a
        refresh.
        """
        found = await self._client.get(self._key(args, kwargs), only_if_cached=True)
        if found.value is None:
            return None
        return cast("Answer[R]", replace(found.answer, value=self._rules.serializer.loads(found.value)))

    async def set(self, *args: Any, **kwargs: Any) -> Stored:
        """Stores a result that is known already: `plan.set(7, value)` is what `plan(7)` gives from now on. The value is
        the last of the positional arguments.
        """
        *args_of, value = args
        terms = self._rules.terms
        window = terms.stale_while_revalidate
        return await self._client.set(
            self._key(tuple(args_of), kwargs),
            self._rules.serializer.dumps(value),
            ttl=terms.ttl,
            stale_while_revalidate=_DEFAULT_WINDOW_OF_SET if window is None else window,
            stale_if_error=terms.stale_if_error,
            tags=self._naming.tags(self._bound + tuple(args_of), kwargs),
            content_type=terms.content_type,
        )

    async def delete(self, *args: P.args, **kwargs: P.kwargs) -> Done:
        """Nothing is stored for these arguments any more: the next caller waits for the result."""
        return await self._client.delete(self._key(args, kwargs))

    def _decode(self, entry: Found | Entry[bytes | None]) -> R:
        """Decodes the caller's own copy of the result."""
        if entry.value is not None:
            result: R = self._rules.serializer.loads(entry.value)
            return result
        return cast(R, self._rules.placeholder if entry.state is State.PLACEHOLDER else None)

    def _key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        return self._naming.key(self._bound + args, kwargs)

    def _load(self, args: tuple[Any, ...], kwargs: dict[str, Any], key: bytes | None = None) -> Load:
        key = self._key(args, kwargs) if key is None else key
        job = FunctionJob(self.fn, self._state, key, Arguments(self._bound, args, kwargs))
        return Load(self._client, key, job, self._rules.terms)


if TYPE_CHECKING:

    class CachedMethod(Cached[P, R]):
        """The type of a bound method, whose `fn` still takes the instance."""

        fn: Callable[..., Any]
