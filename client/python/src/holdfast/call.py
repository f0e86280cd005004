"""One call through its tries: a node, an answer, or the decision what follows. Holds the deadline over all of it, and
remembers whether any try may have happened.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Callable, TypeVar

import grpc

from . import error as errors
from .contract import lacks_quorum
from .deadline import Timer
from .error import Applied, Error
from .race import Race
from .retry import AttemptLimit, Backoff, Budget, Kind, Verdict, is_node_fault, verdict
from .route import Node, Routes
from .status import deadline as out_of_time
from .status import error_of, no_answer

T = TypeVar("T")
#: Sends the request to a node, which is given so many seconds. Raises `Error` or `grpc.RpcError`.
Send = Callable[[Node, float], Awaitable[T]]
Sleep = Callable[[float], Awaitable[None]]

#: How many seconds a call that already has a node's error waits for nodes that are probably unreachable.
_PROMPT_RESPONSE = 0.3
#: How often a call repeats at once at its only endpoint, before it takes one node's outage for the cluster's.
_REDRAWS = 4


@dataclass(frozen=True)
class Patience:
    """What calls may do again."""

    #: How often all nodes may be asked again.
    retries: int
    #: As `retries`, for rounds in which no node can be connected to.
    unreachable_retries: int
    #: Of all calls of a client.
    budget: Budget


class Call:
    def __init__(
        self,
        routes: Routes,
        patience: Patience,
        sleep: Sleep,
        kind: Kind,
        timer: Timer,
        key: bytes | None = None,
        may_wait: bool = False,
    ) -> None:
        """With `may_wait`, a long attempt is no sign of a failed node."""
        self._routes = routes
        self._budget = patience.budget
        self._has_retries = patience.retries > 0
        self._sleep = sleep
        self._kind = kind
        #: The key whose shard's leader is tried first.
        self._key = key
        self._timer = timer
        self._backoff = Backoff(patience.retries)
        self._limit = AttemptLimit() if self._has_retries and not may_wait else None
        self._redraws_left = _REDRAWS if self._has_retries else 0
        self._unreachable_left = patience.unreachable_retries
        #: Asked in this round.
        self._tried: list[Node] = []
        #: A connection was made in this round.
        self._has_asked = False
        #: The longest pause a node asked for in this round.
        self._pause_asked: float | None = None
        #: The shortest time without a leader that a node reported in this round, in seconds.
        self._leaderless: float | None = None
        #: Whether open connections need a probe too. Nodes often fail together, and an idle connection does not notice.
        self._suspects_all = False
        #: An attempt of this round ran out of time before the call did.
        self._was_cut = False
        self._has_discovered = False
        self._overloaded = 0
        self._unexplained = 0
        #: A try of this mutation ended without a word of what became of it.
        self._is_unknown = False
        self._last: Error | None = None

    async def run(self, send: Send[T]) -> T:
        while True:
            node = self._routes.pick(self._kind, self._key, self._tried, self._has_asked)
            if (
                node
                and (self._suspects_all or not node.is_connected)
                and self._routes.has_choice(self._kind, self._key)
            ):
                node = await self._first_responsive()
            if node is None:
                await self._next_round()
                continue
            discovery = self._routes.discovery
            if discovery and not self._has_discovered and discovery.is_due():
                self._has_discovered = True
                await discovery.refresh(node, self._timer)
                continue
            self._tried.append(node)
            generation, left = node.generation, self._timer.left()
            if not left:
                # Nothing was sent: what went wrong before says more.
                raise self._settled()
            attempt = Timer(self._share(left))
            try:
                answer = await self._ask(node, send, attempt.total)
            except Error as error:
                failure = error
            else:
                self._succeeded(node, generation, answer)
                return answer
            self._steer(node, generation, failure)
            if isinstance(failure, errors.Deadline) and self._leaves_half():
                failure = no_answer(node.address, attempt.total)
            ran_out = self._limit is not None and self._limit.ran_out(attempt, failure)
            await self._failed(node, failure, was_cut=ran_out and attempt.total < left)

    async def _first_responsive(self) -> Node | None:
        """Races the remaining nodes of this round."""
        nodes = self._routes.entrants(self._kind, self._key, self._tried, self._has_asked)
        if self._leaderless is not None:
            # `pick` dials these in the background, so later calls find one that has returned.
            nodes = [node for node in nodes if not node.is_down]
        limit = self._timer.left()
        if self._has_asked and (self._leaderless is not None or all(node.is_down for node in nodes)):
            limit = min(limit, _PROMPT_RESPONSE)
        race = Race(self._routes.probe, self._sleep)
        winner = await race.run(nodes, limit)
        for node, error in race.failed:
            self._tried.append(node)
            self._last = self._last or error
        if winner and self._leaderless is None:
            self._routes.answered(self._kind, winner, self._key)
        return winner

    def _share(self, left: float) -> float:
        """Returns the seconds for the next attempt."""
        limit = self._limit.within(left) if self._limit else left
        return min(limit, left / 2) if self._leaves_half() else limit

    def _leaves_half(self) -> bool:
        """A read leaves half of its time to the other nodes."""
        return self._kind is Kind.READ and self._routes.has_other(self._kind, self._key, self._tried)

    async def _ask(self, node: Node, send: Send[T], limit: float) -> T:
        node.asked()
        try:
            return await send(node, limit)
        except grpc.RpcError as ended:
            error = error_of(ended, self._kind is Kind.WRITE)
        raise error

    def _succeeded(self, node: Node, generation: int, answer: object) -> None:
        self._routes.answered(self._kind, node, self._key)
        self._budget.earn()
        if self._kind is Kind.WRITE and lacks_quorum(answer):
            self._routes.leave(self._kind, node, generation, is_silent=False)
        else:
            node.served(self._kind)

    async def _failed(self, node: Node, error: Error, was_cut: bool) -> None:
        """Returns if another try follows. `was_cut` means that the attempt ran out of time, but the call did not."""
        self._note(node, error)
        follows = verdict(self._kind, error, self._overloaded, self._unexplained)
        if was_cut and (isinstance(error, errors.Deadline) or is_node_fault(error)):
            # The client chose to stop waiting, so this needs no further pause and uses up no retry.
            follows, self._was_cut = Verdict.ELSEWHERE, True
        # A node's word says more than a connection refused elsewhere, and than the end of the time in a read's next
        # try.
        says_less = isinstance(error, errors.Connect) or (
            isinstance(error, errors.Deadline) and self._kind is Kind.READ
        )
        if self._last is None or not says_less:
            self._last = error
        if follows is Verdict.GIVE_UP or (follows is Verdict.ELSEWHERE and not self._timer.left()):
            raise self._settled()
        if isinstance(follows, float):
            # What is too much already is not made more.
            if isinstance(error, errors.Overloaded) and not self._budget.spend():
                raise self._settled()
            # This node expects to recover soon, whatever others have reported.
            self._leaderless = None
            self._pause_asked = follows
            await self._next_round()

    def _steer(self, node: Node, generation: int, error: Error) -> None:
        """Keeps the next attempt, and later calls, from meeting the same failure."""
        is_silent = error.reason in ("CONNECTION", "DEADLINE_EXCEEDED")
        if is_silent or is_node_fault(error):
            self._routes.leave(self._kind, node, generation, is_silent)
        elif error.reason == "DEADLINE" and self._routes.is_sole_endpoint(node):
            # The node or an upstream is slow, and only another node can show which.
            node.reconnect(generation)
        if isinstance(error, errors.Deadline):
            self._routes.doubt(node)

    def _note(self, node: Node, error: Error) -> None:
        """What a failure says of whom to ask next."""
        if isinstance(error, errors.Connect):
            node.rest()
        else:
            # Of `CONNECT` nothing was sent.
            self._has_asked = True
        self._suspects_all |= error.reason in ("CONNECT", "CONNECTION", "NO_ANSWER", "DEADLINE_EXCEEDED")
        if isinstance(error, errors.Internal):
            self._unexplained += 1
        if isinstance(error, errors.Overloaded):
            self._overloaded += 1
        if isinstance(error, errors.Unavailable):
            asked = error.retry_after.total_seconds() if error.retry_after else 0.0
            self._pause_asked = max(self._pause_asked or 0.0, asked) or None
            if error.leaderless_for is not None:
                outage = error.leaderless_for.total_seconds()
                self._leaderless = outage if self._leaderless is None else min(self._leaderless, outage)
                self._suspects_all = True
            # Unreachable from here it may well lead: it rests, and is remembered.
            if error.reason not in ("BEHIND", "UPSTREAM_FAILED"):
                self._routes.not_leader(node)
        if error.leader:
            self._routes.learn_leader(self._kind, self._key, error.leader)
        self._is_unknown |= error.applied is Applied.UNKNOWN

    async def _next_round(self) -> None:
        """Returns after a pause; raises the last error at once if no pause is left or the time would run out in it."""
        # Nobody knows it any more: that does not change.
        if isinstance(self._last, errors.OutOfRange):
            raise self._settled()
        leaderless, self._leaderless = self._leaderless, None
        # An outage that has already outlasted the whole timeout is unlikely to end within it.
        if leaderless is not None and leaderless > self._timer.total:
            if not (self._redraws_left and any(map(self._routes.is_sole_endpoint, self._tried))):
                raise self._settled()
            self._redraws_left -= 1
            self._begin_round()
            return
        if self._was_cut:
            self._begin_round()
            return
        if not self._has_asked:
            if not self._unreachable_left:
                raise self._settled()
            self._unreachable_left -= 1
        if not self._budget.spend():
            self._backoff.slow_down()
        asked, self._pause_asked = self._pause_asked, None
        if leaderless is not None and self._has_retries:
            # Leaderless nodes fail at once, so counting these rounds would cut a long timeout short.
            self._backoff.extend()
            pause: float | None = max(self._backoff.pause() or 0.0, asked or 0.0)
        else:
            pause = self._backoff.pause(asked)
        if pause is None or pause >= self._timer.left():
            raise self._settled()
        await self._sleep(pause)
        self._begin_round()

    def _begin_round(self) -> None:
        self._tried.clear()
        self._has_asked = self._was_cut = False
        self._pause_asked = None

    def _settled(self) -> Error:
        """The error to report. It never says `no` of a mutation of which any try may have happened."""
        error = self._last or out_of_time(self._timer.total)
        # A lost precondition stands: the state remembers the outcome of the request id, so it is the first try's
        # outcome too.
        if self._is_unknown and not isinstance(error, errors.Conflict):
            error.applied = Applied.UNKNOWN
        return error
