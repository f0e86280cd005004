"""A handle on the cluster: what the calls of a client share, and what one session has seen. Knows no method of the
contract.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Callable, Protocol

from google.protobuf.message import Message

from . import status
from .answer import Replica, replica_of
from .attempt import Attempt
from .call import Call, Patience
from .contract import Method
from .deadline import Timer
from .discovery import Discovery, Locality
from .endpoint import addresses
from .error import Error
from .exchange.exchanges import Exchanges
from .exchange.sent import SMALL, SMALL_BYTES_MAX, TICK_SECONDS, Sent
from .fork import renew_in_child
from .loading.sidecar import Sidecar
from .loading.state import LoadState
from .mutation import Mutation, Mutations
from .near.options import NearCache
from .process_exit import finish_before_exit
from .retry import Budget, Kind
from .route import Routes
from .security import Tls, Wiring
from .session import Session
from .shards import routing_key
from .times import Seconds, seconds
from .token import Token
from .waiting import Waiting

if TYPE_CHECKING:
    from typing_extensions import Self

#: The total time of one call. The server's own, where a call has none.
TIMEOUT = timedelta(seconds=5)
#: Longer than a handshake around the world takes, and short enough that a dead endpoint leaves most of a call's time.
CONNECT_TIMEOUT = timedelta(seconds=1)
#: About four seconds of pauses: an election and more.
RETRIES = 16

#: Before it is looked again whether there is a name for one more mutation, in seconds.
_NAMES_PAUSE = 0.005


class Shared:
    """What all sessions of a client have in common."""

    def __init__(
        self,
        waiting: Callable[[Wiring], Waiting],
        endpoints: str | Iterable[str],
        *,
        token: str | None,
        tls: Tls | None,
        timeout: Seconds,
        connect_timeout: Seconds,
        retries: int,
        follow_leader: bool,
        locality: Locality | None,
        wait_at_exit: bool,
        near_cache: bool | NearCache | None,
    ) -> None:
        nodes, tls = addresses(endpoints, tls)
        wiring = Wiring(tls, token and token.strip(), seconds(connect_timeout))
        self.waiting = waiting(wiring)
        self.sidecar = Sidecar(wiring)
        self.routes = Routes(nodes, follow_leader, self.waiting.dial)
        #: The same nodes over connections of their own: a watch that is read slowly fills its connection, and calls
        #: must not wait.
        self.watches = Routes(nodes, False, self.waiting.dial, for_watches=True)
        if locality:
            Discovery(self.waiting, locality, (self.routes, self.watches)).attach()
        near_cache = near_cache if isinstance(near_cache, NearCache) else NearCache() if near_cache else None
        self.exchanges = Exchanges(wiring, self.waiting, self.routes, near_cache)
        #: False in the sidecar's copy, whose threads must not depend on the callers' connections.
        self.uses_exchange = True
        self.mutations = Mutations()
        self.loads = LoadState()
        self.patience = Patience(retries, retries, Budget())
        #: For calls that can do without the cluster.
        self.short_patience = Patience(retries, 1, self.patience.budget)
        self.timeout = seconds(timeout)
        renew_in_child(self)
        if wait_at_exit:
            finish_before_exit(self.waiting)

    def renew(self) -> None:
        self.mutations = Mutations()
        self.loads = LoadState()
        self.waiting.renew()
        self.exchanges.renew()
        self.sidecar.renew()

    async def close(self) -> None:
        await self.waiting.close()
        self.exchanges.close()
        self.sidecar.close()


class Acknowledged(Protocol):
    """An answer, which says who gave it."""

    @property
    def replica(self) -> Any: ...

    @property
    def token(self) -> bytes: ...


class Handle:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._session = Session()
        self._patience = shared.patience
        self._impatient_copy: Self | None = None

    def __copy__(self) -> Self:
        # The default copy takes several times as long.
        client = object.__new__(type(self))
        client.__dict__.update(self.__dict__, _impatient_copy=None)
        return client

    # ---- what was seen ----

    @property
    def token(self) -> Token:
        """What this session has seen, from all its answers."""
        return self._session.token

    def see(self, token: Token) -> None:
        """Takes in what another session has seen: reads from now on see at least that."""
        self._session.see(token)

    def session(self) -> Self:
        """A new session over the same connections: it has seen nothing yet, and what it sees concerns no other. A
        server gives one to each of its users, so that nobody's read waits for what somebody else wrote.
        """
        client = copy.copy(self)
        client._session = Session()
        return client

    def export_session(self) -> str:
        """What this session has seen, as text that fits a header, a cookie or a message."""
        return self.token.export()

    def continue_session(self, exported: str) -> Self:
        """A `session` that has seen what another one had when it was exported, in this service or another."""
        client = self.session()
        client.see(Token.parse(exported))
        return client

    def _seen(self, response: Acknowledged) -> tuple[Replica, Token]:
        token = Token.decode(response.token)
        self._session.see(token)
        return replica_of(response.replica), token

    # ---- calls ----

    def _impatient(self) -> Self:
        """Returns the same session with calls that fail soon if no node accepts a connection."""
        client = self._impatient_copy
        if client is None:
            client = copy.copy(self)
            client._patience = self._shared.short_patience
            self._impatient_copy = client
        return client

    def _timer(self, timeout: Seconds | None) -> Timer:
        """A call's time begins."""
        return Timer(self._shared.timeout if timeout is None else seconds(timeout))

    async def _call(self, kind: Kind, method: Method, request: Message, timer: Timer) -> Any:
        """Makes a unary call."""
        key = routing_key(request) or self._shared.routes.common_key(getattr(request, "keys", ()))
        return await self._attempts(kind, method, request, timer, key, None)

    async def _exchange(
        self, kind: Kind, method: Method, request: Message, timer: Timer, key: bytes | None, lane: int
    ) -> Any:
        """Makes a call on an Exchange stream, if there is one. `key` decides its route.

        Most calls succeed within a moment on an open connection. The others continue in `_attempts`.
        """
        shared, left = self._shared, timer.left()
        if not shared.uses_exchange:
            return await self._attempts(kind, method, request, timer, key, None)
        node = shared.routes.ready(kind, key) if left > 2 * TICK_SECONDS else None
        generation = node.generation if node else 0
        sent = shared.exchanges.send(node, lane, method.field, request, left) if node else None
        if node is None or sent is None:
            return await self._attempts(kind, method, request, timer, key, lane)
        try:
            await sent.wait_briefly(left)
            if sent.response is None:
                begun = Attempt(node, shared.waiting.connection(node), timer.total)
                begun.generation, begun.timer, begun.sent = generation, copy.copy(timer), sent
                return await self._attempts(kind, method, request, timer, key, lane, begun)
        except BaseException:
            sent.abandon()
            raise
        node.served(kind)
        self._patience.budget.earn()
        if sent.leader:
            shared.routes.learn_leader(kind, key, sent.leader)
        return sent.response

    async def _attempts(
        self,
        kind: Kind,
        method: Method,
        request: Message,
        timer: Timer,
        key: bytes | None,
        lane: int | None,
        begun: Attempt | None = None,
    ) -> Any:
        """Runs a call through its attempts. Without a `lane`, all of them are unary."""
        shared = self._shared

        async def send(attempt: Attempt) -> Any:
            sent: Sent | None = None
            if lane is not None:
                sent = await shared.exchanges.carry(attempt, lane, method.field, request, kind is Kind.WRITE)
            leader: str | None
            if sent:
                answer, leader = sent.response, sent.leader
            else:
                answer, headers = await shared.waiting.call(attempt.node, method, request, attempt)
                leader = status.leader_of(headers)
                if leaders := status.shard_leaders_of(headers):
                    shared.routes.learn_shard_leaders(leaders)
            if leader:
                shared.routes.learn_leader(kind, key, leader)
            return answer

        try:
            return await Call(shared.routes, self._patience, shared.waiting, kind, timer, request, key).run(send, begun)
        except Error as error:
            self._forget_if_refused(getattr(request, "token", b""), error)
            raise

    @contextlib.contextmanager
    def _sending(self, token: Token | None) -> Iterator[bytes]:
        """Encodes the token of a stream's request, and handles its refusal."""
        encoded = token.encode() if token else b""
        try:
            yield encoded
        except Error as error:
            self._forget_if_refused(encoded, error)
            raise

    def _forget_if_refused(self, token: bytes, error: Error) -> None:
        """Lets go of the session's token if the node says it is from before a restore, or has seen what the cluster
        never had; without that, no session read of this client would ever succeed again.
        """
        if token and error.reason in ("TOKEN_EPOCH", "TOKEN_AHEAD"):
            self._session.forget_epoch(Token.decode(token).epoch)

    async def _named(self, timer: Timer) -> Mutation:
        """Waiting for a name is part of the call's time."""
        while timer.left():
            mutation = self._shared.mutations.begin()
            if mutation:
                return mutation
            await self._shared.waiting.sleep(_NAMES_PAUSE)
        raise status.deadline(timer.total)

    async def _mutate(self, method: Method, request: Any, timeout: Seconds | None) -> Any:
        timer = self._timer(timeout)
        with await self._named(timer) as mutation:
            request.request_id.CopyFrom(mutation.request_id)
            if method.field and request.ByteSize() <= SMALL_BYTES_MAX:
                return await self._exchange(Kind.WRITE, method, request, timer, request.key or None, SMALL)
            return await self._call(Kind.WRITE, method, request, timer)
