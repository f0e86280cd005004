"""The client for threads: each call blocks the one that makes it, and waits for no event loop."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Coroutine, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, Generic, Protocol, TypeVar, overload

from . import aio, cached
from .answer import Answer, Done, Stored
from .cached import LIFETIME, REFRESH_TIMEOUT, Rules
from .discovery import locality
from .handle import CONNECT_TIMEOUT, RETRIES, TIMEOUT, Shared
from .lease import Leased, Leases
from .load import Loads
from .loading.result import Entry, Loaded, NotFound
from .members import Members
from .naming import Key, Tags
from .near.options import NearCache
from .read import Reads
from .refresh import Refreshes
from .scan import Scanned, Scans
from .security import Tls
from .serializer import Serializer
from .threads import Threads
from .times import Seconds
from .token import Token
from .txn import Transactions
from .waiting import finished
from .watch import Watched, Watches
from .write import Writes

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec, Self

    P = ParamSpec("P")
    Q = ParamSpec("Q")
else:
    # Only type checkers tell them apart, and Python 3.9 has no ParamSpec.
    P = TypeVar("P")
T = TypeVar("T")
R = TypeVar("R")
S = TypeVar("S")


def _blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """The same method, of an object that has the other one in `_calls`."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finished(method(self._calls, *args, **kwargs))

    return call


def _leasing(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, Leased[aio.Lease]]],
) -> Callable[Concatenate[Any, P], Leased[Lease]]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Leased[Lease]:
        leased = finished(method(self._calls, *args, **kwargs))
        lease = Lease(leased.lease) if leased.lease else None
        return Leased(leased.found, leased.maker, lease, leased.expires_in)

    return call


def _watching(method: Callable[Concatenate[Any, P], aio.Watch]) -> Callable[Concatenate[Any, P], Watch]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Watch:
        return Watch(method(self._calls, *args, **kwargs))

    return call


def _scanning(method: Callable[Concatenate[Any, P], aio.Scan]) -> Callable[Concatenate[Any, P], Scan]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Scan:
        return Scan(method(self._calls, *args, **kwargs))

    return call


class _Calls(Loads, Members, Refreshes, Scans, Transactions, Watches):
    """All calls of one session."""


class Client:
    """A handle on a whole cluster, for all threads. It connects with its first call; a process that is forked off goes
    on with connections of its own.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        token: str | None = None,
        tls: Tls | None = None,
        timeout: Seconds = TIMEOUT,
        connect_timeout: Seconds = CONNECT_TIMEOUT,
        retries: int = RETRIES,
        follow_leader: bool = True,
        discover: bool | None = None,
        region: str | None = None,
        zone: str | None = None,
        wait_at_exit: bool = True,
        near_cache: bool | NearCache = False,
    ) -> None:
        """Connects to nothing yet.

        :param endpoints: Nodes to ask, `host:port`, in the order of preference. One is enough, but only others can
            stand in for it. `https://` before all of them is as `tls` with the system's CAs.
        :param token: Says with every call who this client is. Without `tls` whoever is on the way can read it.
        :param tls: Encrypts every connection, and says whom to trust.
        :param timeout: The total time of one call, over all its tries.
        :param connect_timeout: The most that one connection may take, inside the call's time.
        :param retries: How often a call may ask all nodes again after a pause, inside its time. 0: each node once.
        :param follow_leader: Writes go to the leader at the address that it advertises. Not for where that means
            nothing to this client, as behind a load balancer: a node that does not lead forwards what it is asked to
            write.
        :param discover: Also uses the cluster's other members, at the addresses that they advertise, and follows
            membership changes. On if `region` is given, and otherwise off.
        :param region: The client's region, matched against each node's `node.region`. Reads and watches stay in the
            region as long as a node there responds.
        :param zone: The client's zone within its region, matched against `node.zone`.
        :param wait_at_exit: Wraps `os._exit`, so that it waits for this client's background refreshes. If false, they
            are lost, and their leases lapse after a few seconds.
        :param near_cache: Keeps the results of `get`, `batch_get`, `get_or_load` and cached functions in this process,
            until the cluster reports a change. True stands for `NearCache()`.
        """
        shared = Shared(
            Threads,
            endpoints,
            token=token,
            tls=tls,
            timeout=timeout,
            connect_timeout=connect_timeout,
            retries=retries,
            follow_leader=follow_leader,
            locality=locality(discover, region, zone),
            wait_at_exit=wait_at_exit,
            near_cache=near_cache,
        )
        self._calls = _Calls(shared)

    get = _blocking(Reads.get)
    batch_get = _blocking(Reads.batch_get)
    atomic_get = _blocking(Reads.atomic_get)
    scan = _blocking(Scans.scan)
    scan_iter = _scanning(Scans.scan_iter)
    set = _blocking(Writes.set)
    touch = _blocking(Writes.touch)
    delete = _blocking(Writes.delete)
    delete_many = _blocking(Writes.delete_many)
    invalidate = _blocking(Writes.invalidate)
    invalidate_many = _blocking(Writes.invalidate_many)
    incr = _blocking(Transactions.incr)
    txn = _blocking(Transactions.txn)
    refresh = _blocking(Refreshes.refresh)
    refresh_many = _blocking(Refreshes.refresh_many)
    lease = _leasing(Leases.lease)
    get_or_load = _blocking(Loads.get_or_load)
    load = _blocking(Loads.load)
    watch = _watching(Watches.watch)
    watch_many = _watching(Watches.watch_many)
    members = _blocking(Members.members)

    @property
    def token(self) -> Token:
        """What this session has seen, from all its answers."""
        return self._calls.token

    def see(self, token: Token) -> None:
        """Takes in what another session has seen: reads from now on see at least that."""
        self._calls.see(token)

    def session(self) -> Client:
        """A new session over the same connections: it has seen nothing yet, and what it sees concerns no other. A
        server gives one to each of its users, so that nobody's read waits for what somebody else wrote.
        """
        client = copy.copy(self)
        client._calls = self._calls.session()
        return client

    def export_session(self) -> str:
        """What this session has seen, as text that fits a header, a cookie or a message."""
        return self._calls.export_session()

    def continue_session(self, exported: str) -> Client:
        """A `session` that has seen what another one had when it was exported, in this service or another."""
        client = self.session()
        client.see(Token.parse(exported))
        return client

    def close(self) -> None:
        """Waits for what is made in the background, and ends all connections, those of its sessions too."""
        finished(self._calls._shared.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @overload
    def cached(self, function: Callable[P, Loaded[R]], /) -> Cached[P, R]: ...

    @overload
    def cached(self, function: Callable[P, Loaded[R] | NotFound], /) -> Cached[P, R | None]: ...

    @overload
    def cached(self, function: Callable[P, R], /) -> Cached[P, R]: ...

    @overload
    def cached(
        self,
        /,
        *,
        ttl: Seconds = ...,
        stale_while_revalidate: Seconds | None = ...,
        stale_if_error: Seconds | None = ...,
        refresh_timeout: Seconds = ...,
        fetch_on_miss: bool = ...,
        fetch_on_stale_threshold: Seconds | None = ...,
        placeholder: Any = ...,
        key: Key | None = ...,
        tags: Tags = ...,
        serializer: Serializer | None = ...,
        foreground: bool = ...,
    ) -> _Decorator: ...

    def cached(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        ttl: Seconds = LIFETIME,
        stale_while_revalidate: Seconds | None = None,
        stale_if_error: Seconds | None = None,
        refresh_timeout: Seconds = REFRESH_TIMEOUT,
        fetch_on_miss: bool = True,
        fetch_on_stale_threshold: Seconds | None = None,
        placeholder: Any = None,
        key: Key | None = None,
        tags: Tags = (),
        serializer: Serializer | None = None,
        foreground: bool = False,
    ) -> Any:
        """Keeps the results of a function in the cluster. Of all who call it with the same arguments one runs it; a
        result that is stale is served while the next is made in the background.

        The function may return `Loaded` to set its result's TTL and tags, or `NotFound`, for which callers get None.

        :param ttl: How long a result is fresh: 10 minutes if not given. It is made anew a little before.
        :param stale_while_revalidate: How long after that, or after an invalidation, it is still served. Defaults to
            the key's policy: 10 seconds, but not after an invalidation or a TTL that the function returns.
        :param stale_if_error: How long past `ttl` it is served if the function fails: 30 days if not given. `FOREVER`
            will do.
        :param refresh_timeout: How long the function may take before somebody else tries: 1 minute if not given, 5 at
            most.
        :param fetch_on_miss: Whether who finds no result waits for it; else it is made in the background, and the
            answer is `placeholder`.
        :param fetch_on_stale_threshold: A result older than this is too old: who makes the next waits for it.
        :param key: Where a result is kept: a text with the function's parameters in braces, or a function of the same
            arguments. Without it the key is the function's name and its arguments as JSON.
        :param tags: What a result is found by when many are invalidated: texts as `key`, or a function that gives some.
        :param serializer: Makes bytes of results. JSON if not given.
        :param foreground: Runs the function only within its call, in the caller's thread or task, also for a refresh.
            Set this if it uses a request's database session.
        """
        rules = Rules(
            ttl=ttl,
            stale_while_revalidate=stale_while_revalidate,
            stale_if_error=stale_if_error,
            refresh_timeout=refresh_timeout,
            fetch_on_miss=fetch_on_miss,
            fetch_on_stale_threshold=fetch_on_stale_threshold,
            placeholder=placeholder,
            key=key,
            tags=tags,
            serializer=serializer,
            foreground=foreground,
        )

        def decorate(function: Callable[..., Any]) -> Cached[Any, Any]:
            if inspect.iscoroutinefunction(function):
                raise TypeError(f"{function.__qualname__} is a coroutine function: cache it with holdfast.aio.Client")
            return Cached(cached.Cached(self._calls, function, rules))

        return decorate if function is None else decorate(function)


class Lease:
    """The caller is to make the value. Left as a context without one, it is abandoned, and the next reader gets it."""

    def __init__(self, lease: aio.Lease) -> None:
        self._calls = lease
        self.key = lease.key
        self.id = lease.id

    def keep(self) -> int:
        """Leaves it to whoever knows its id: it is not abandoned where this context ends."""
        return self._calls.keep()

    complete = _blocking(aio.Lease.complete)
    abandon = _blocking(aio.Lease.abandon)

    def __enter__(self) -> Self:
        return self

    __exit__ = _blocking(aio.Lease.__aexit__)


class Watch:
    """A watch under way. After an error it ends; another one goes on after the last token."""

    def __init__(self, watch: aio.Watch) -> None:
        self._calls = watch

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Watched:
        try:
            return finished(self._calls.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Ends it, also while another thread waits for what comes next."""
        self._calls.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Scan:
    """An iterator that reads pages on demand. After an error, iterating again repeats the page that failed."""

    def __init__(self, scan: aio.Scan) -> None:
        self._calls = scan

    @property
    def cursor(self) -> bytes | None:
        """The first page that is not fully consumed, from which another scan can resume. None at the end."""
        return self._calls.cursor

    def __iter__(self) -> Scan:
        return self

    def __next__(self) -> Scanned:
        try:
            return finished(self._calls.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None


class Cached(Generic[P, R]):
    """A cached function. Called, it gives its result from the cache, and makes it if it is the one to do so."""

    def __init__(self, function: cached.Cached[P, R]) -> None:
        functools.update_wrapper(self, function)
        self._calls = function
        #: The function itself, uncached.
        self.fn = function.fn

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return finished(self._calls(*args, **kwargs))

    def load(self, *args: P.args, **kwargs: P.kwargs) -> Entry[R]:
        """Like a call, but also returns the result's state and age."""
        return finished(self._calls.load(*args, **kwargs))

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
        calls = self._calls.__get__(instance, owner)
        # `__init__` would cost more than a near hit.
        method = object.__new__(Cached)
        method.__dict__.update(self.__dict__, _calls=calls, __wrapped__=calls)
        return method

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Done:
        """Marks the result for these arguments as stale, and recomputes it in the background if it exists. Callers wait
        for the new result, unless `stale_while_revalidate` is set. In a transaction, call this after the commit, or the
        new result may be computed from the old data.
        """
        return finished(self._calls.invalidate(*args, **kwargs))

    def refresh(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Makes the result for these arguments now, be it stale or not; or what there is, if somebody else makes it at
        this moment.
        """
        return finished(self._calls.refresh(*args, **kwargs))

    def raw_get(self, *args: P.args, **kwargs: P.kwargs) -> Answer[R] | None:
        """What is stored for these arguments, with its state, age and version; None if nothing is. It never begins a
        refresh.
        """
        return finished(self._calls.raw_get(*args, **kwargs))

    def set(self, *args: Any, **kwargs: Any) -> Stored:
        """Stores a result that is known already: `plan.set(7, value)` is what `plan(7)` gives from now on. The value is
        the last of the positional arguments.
        """
        return finished(self._calls.set(*args, **kwargs))

    def delete(self, *args: P.args, **kwargs: P.kwargs) -> Done:
        """Nothing is stored for these arguments any more: the next caller waits for the result."""
        return finished(self._calls.delete(*args, **kwargs))


if TYPE_CHECKING:

    class CachedMethod(Cached[P, R]):
        """The type of a bound method, whose `fn` still takes the instance."""

        fn: Callable[..., Any]

    class _Decorator(Protocol):
        """The result of `cached(...)`, which unwraps the function's return type."""

        @overload
        def __call__(self, function: Callable[P, Loaded[R]], /) -> Cached[P, R]: ...

        @overload
        def __call__(self, function: Callable[P, Loaded[R] | NotFound], /) -> Cached[P, R | None]: ...

        @overload
        def __call__(self, function: Callable[P, R], /) -> Cached[P, R]: ...
