"""The client for asyncio. Its methods are those of `holdfast.Client`, awaited."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, Protocol, TypeVar, overload

from .cached import LIFETIME, REFRESH_TIMEOUT, Cached, Rules
from .discovery import locality
from .handle import CONNECT_TIMEOUT, RETRIES, TIMEOUT, Shared
from .lease import Lease
from .load import Loads
from .loading.result import Loaded, NotFound
from .loop import Loop
from .members import Members
from .naming import Key, Tags
from .near.options import NearCache
from .refresh import Refreshes
from .scan import Scan, Scans
from .security import Tls
from .serializer import Serializer
from .times import Seconds
from .txn import Transactions
from .watch import Watch, Watches

if TYPE_CHECKING:
    from typing_extensions import ParamSpec, Self

    P = ParamSpec("P")
R = TypeVar("R")

__all__ = ["Cached", "Client", "Lease", "Scan", "Watch"]


class Client(Loads, Members, Refreshes, Scans, Transactions, Watches):
    """A handle on a whole cluster. It connects with its first call, and may be made before any event loop runs."""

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
        """As `holdfast.Client`."""
        super().__init__(
            Shared(
                Loop,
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
        )

    async def close(self) -> None:
        """Waits for what is made in the background, and ends all connections, those of its sessions too."""
        await self._shared.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    @overload
    def cached(self, function: Callable[P, Awaitable[Loaded[R]]], /) -> Cached[P, R]: ...

    @overload
    def cached(self, function: Callable[P, Awaitable[Loaded[R] | NotFound]], /) -> Cached[P, R | None]: ...

    @overload
    def cached(self, function: Callable[P, Awaitable[R]], /) -> Cached[P, R]: ...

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
        """As `holdfast.Client.cached`, for coroutine functions."""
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
            return Cached(self, function, rules)

        return decorate if function is None else decorate(function)


if TYPE_CHECKING:

    class _Decorator(Protocol):
        """The result of `cached(...)`, which unwraps the function's return type."""

        @overload
        def __call__(self, function: Callable[P, Awaitable[Loaded[R]]], /) -> Cached[P, R]: ...

        @overload
        def __call__(self, function: Callable[P, Awaitable[Loaded[R] | NotFound]], /) -> Cached[P, R | None]: ...

        @overload
        def __call__(self, function: Callable[P, Awaitable[R]], /) -> Cached[P, R]: ...
