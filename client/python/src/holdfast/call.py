"""One call through its attempts. Holds the deadline over all of them, and remembers whether any may have been applied.

An attempt is never cut short, because time alone proves no failure: the origin may be slow, or the value large. If it
stalls, a backup call probes the other nodes and repeats the request at one that responds. The first response wins.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Awaitable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Callable, TypeVar

import grpc
from google.protobuf.message import Message

from . import error as errors
from .attempt import Attempt
from .contract import lacks_quorum
from .deadline import Timer
from .error import Applied, Error
from .race import race
from .retry import Backoff, Budget, Kind, Verdict, is_node_fault, verdict
from .route import Contact, Node, Routes
from .stall import has_stalled
from .status import deadline as out_of_time
from .status import error_of, no_answer, unreachable
from .waiting import Waiting

T = TypeVar("T")
#: Sends the request. Raises `Error` or `grpc.RpcError`.
Send = Callable[[Attempt], Awaitable[T]]

#: The attempts of one call that may be in flight at once.
_RUNNING_MAX = 3
_POLL_SECONDS = 0.005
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
        waiting: Waiting,
        kind: Kind,
        timer: Timer,
        request: Message,
        key: bytes | None = None,
    ) -> None:
        self._routes = routes
        self._patience = patience
        self._budget = patience.budget
        self._has_retries = patience.retries > 0
        self._waiting = waiting
        self._kind = kind
        self._timer = timer
        self._request = request
        #: The key whose shard's leader or holders are tried first.
        self._key = key
        #: The attempts in flight, shared with the backups.
        self._running: list[Attempt] = []
        self._backoff = Backoff(patience.retries)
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
        self._has_discovered = False
        self._overloaded = 0
        self._unexplained = 0
        #: A try of this mutation ended without a word of what became of it.
        self._is_unknown = False
        self._last: Error | None = None

    async def run(self, send: Send[T], begun: Attempt | None = None) -> T:
        """`begun` is the first attempt, if its request has already been sent."""
        try:
            if begun:
                self._tried.append(begun.node)
                try:
                    return await self._ask_with_backup(begun, send)
                except Error as error:
                    failure = error
                await self._failed(failure)
            return await self._run(send)
        finally:
            # Ends the backups, which share the timer.
            self._timer.expire()
            for attempt in self._running.copy():
                attempt.cancel()

    async def _run(self, send: Send[T]) -> T:
        while True:
            node = await self._next_node()
            if node is None:
                await self._next_round()
                continue
            discovery = self._routes.discovery
            if discovery and not self._has_discovered and discovery.is_due():
                self._has_discovered = True
                await discovery.refresh(node, self._timer)
                continue
            self._tried.append(node)
            if not (left := self._timer.left()):
                # Nothing was sent: what went wrong before says more.
                raise self._settled()
            try:
                return await self._ask_with_backup(Attempt(node, self._waiting.connection(node), left), send)
            except Error as error:
                failure = error
            await self._failed(failure)

    def _untried(self) -> list[Node]:
        """Returns the remaining nodes of this round. A sole endpoint may be a balancer, so it can be its own backup."""
        nodes = [node for node in self._routes.candidates(self._kind, self._key) if node not in self._tried]
        for attempt in self._running.copy():
            if attempt.node in nodes:
                nodes.remove(attempt.node)
                if self._has_retries and self._routes.is_sole_endpoint(attempt.node):
                    nodes.append(attempt.node)
        return nodes

    async def _next_node(self) -> Node | None:
        """Returns the node to ask, or None if the round is over. Probes first, unless the node is known to respond."""
        nodes = self._untried()
        # After a refused connection, a request that only runs out of time would make a write's outcome unknown.
        if len(nodes) == 1 and not self._tried and not isinstance(self._last, errors.Connect):
            return nodes[0]
        node = self._routes.pick(nodes)
        if node and node.contact is Contact.CONNECTED and not self._suspects_all:
            return node
        if self._leaderless is not None:
            nodes = [node for node in nodes if node.contact is not Contact.DOWN]
        nodes.sort(key=lambda node: node.contact is Contact.DOWN)
        limit = self._timer.left()
        if self._has_asked and (self._leaderless is not None or all(node.contact is Contact.DOWN for node in nodes)):
            limit = min(limit, _PROMPT_RESPONSE)
        waiting = self._waiting
        winner, failed = await race(nodes, lambda node: waiting.probe(waiting.connection(node)), waiting.sleep, limit)
        if winner:
            winner.answered()
            for node in nodes[: nodes.index(winner)]:
                node.contact = max(node.contact, Contact.UNCONFIRMED)
                if self._suspects_all:
                    # An idle connection to a silent node would still look ready.
                    node.reconnect(node.generation, is_silent=True)
        for node, why in failed.items():
            node.unreachable()
            self._tried.append(node)
            self._last = self._last or unreachable(node.address, why)
        return winner

    async def _ask_with_backup(self, attempt: Attempt, send: Send[T]) -> T:
        backup: Future[T] = Future()
        back_up = functools.partial(self._back_up, attempt, send, backup)
        call_off = self._waiting.later(attempt.check_interval - attempt.age, back_up)
        try:
            return await self._ask(attempt, send)
        except Error as error:
            if backup.cancel():
                raise
            if not _is_transient(error):
                self._is_unknown |= self._kind is Kind.WRITE
                raise
            self._note(error)
            while not backup.done():
                await self._waiting.sleep(_POLL_SECONDS)
            return backup.result()
        finally:
            call_off()

    async def _ask(self, attempt: Attempt, send: Send[T]) -> T:
        is_write = self._kind is Kind.WRITE
        self._running.append(attempt)
        attempt.connection.attempts.add(attempt)
        try:
            answer = await send(attempt)
        except (Exception, asyncio.CancelledError) as ended:
            if attempt.is_cancelled:
                error: Error = no_answer(attempt.node.address, attempt.age)
                error.applied = Applied.UNKNOWN if is_write else Applied.NO
            elif isinstance(ended, (Error, grpc.RpcError)):
                error = ended if isinstance(ended, Error) else error_of(ended, is_write)
            else:
                raise
        else:
            self._succeeded(attempt, answer)
            return answer
        finally:
            self._running.remove(attempt)
            attempt.connection.attempts.discard(attempt)
        # A backup that is cancelled at the end of its call has not failed.
        if self._timer.left() or not attempt.is_cancelled:
            self._steer(attempt, error)
        raise error

    async def _back_up(self, attempt: Attempt, send: Send[T], outcome: Future[T]) -> None:
        """Repeats the call elsewhere once the attempt has stalled, and cancels the attempt if that gets the answer."""
        backup = Call(self._routes, self._patience, self._waiting, self._kind, self._timer, self._request, self._key)
        backup._running = self._running
        backup._suspects_all = backup._has_discovered = True
        is_balanced = self._routes.is_sole_endpoint(attempt.node)
        while attempt in self._running and not (
            await has_stalled(self._waiting, attempt, self._kind, self._request, is_balanced)
            and len(self._running) < _RUNNING_MAX
            and backup._untried()
            # If the node responds, the whole cluster may be slow, and backups must not multiply its load.
            and (not attempt.is_responsive or self._budget.spend())
        ):
            await self._waiting.sleep(attempt.check_interval)
        if not (attempt in self._running and outcome.set_running_or_notify_cancel()):
            return
        if is_balanced:
            attempt.node.reconnect(attempt.generation)
        try:
            outcome.set_result(await backup._run(send))
        except (Exception, asyncio.CancelledError) as error:
            outcome.set_exception(error)
            if not isinstance(error, Error) or _is_transient(error):
                return
        if attempt.is_responsive:
            # Nodes that await the same origin respond at about the same time, and none of them has failed.
            await self._waiting.sleep(attempt.check_interval / 4)
        if attempt in self._running:
            attempt.cancel()

    def _succeeded(self, attempt: Attempt, answer: Any) -> None:
        attempt.node.answered()
        attempt.connection.delivered_at = time.monotonic()
        self._budget.earn()
        if self._kind is Kind.WRITE and lacks_quorum(answer):
            self._routes.leave(self._kind, attempt.node, attempt.generation, is_silent=False)
        else:
            attempt.node.served(self._kind)

    async def _failed(self, error: Error) -> None:
        """Returns if another attempt follows."""
        self._note(error)
        follows = verdict(self._kind, error, self._overloaded, self._unexplained)
        # A node reports a deadline shortly before it. No other node could respond in the rest of the time.
        needed = self._timer.total / 4 if isinstance(error, errors.Deadline) else 0
        if follows is Verdict.GIVE_UP or (follows is Verdict.ELSEWHERE and self._timer.left() <= needed):
            raise self._settled()
        if isinstance(follows, float):
            # What is too much already is not made more.
            if isinstance(error, errors.Overloaded) and not self._budget.spend():
                raise self._settled()
            # This node expects to recover soon, whatever others have reported.
            self._leaderless = None
            self._pause_asked = follows
            await self._next_round()

    def _steer(self, attempt: Attempt, error: Error) -> None:
        """Keeps the next attempt, and later calls, from meeting the same failure."""
        node = attempt.node
        is_late = error.reason == "DEADLINE_EXCEEDED" and not attempt.is_responsive
        is_silent = is_late or error.reason in ("CONNECTION", "NO_ANSWER")
        if is_silent or is_node_fault(error):
            self._routes.leave(self._kind, node, attempt.generation, is_silent)
        if isinstance(error, errors.Connect):
            node.unreachable()
        elif is_late or (isinstance(error, errors.Unavailable) and error.reason not in ("BEHIND", "UPSTREAM_FAILED")):
            self._routes.not_leader(node)
        if error.leader:
            self._routes.learn_leader(self._kind, self._key, error.leader)

    def _note(self, error: Error) -> None:
        """Records what a failure means for the rest of this call."""
        # Of `CONNECT` nothing was sent.
        self._has_asked |= not isinstance(error, errors.Connect)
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
        self._is_unknown |= error.applied is Applied.UNKNOWN
        # A node's word says more than a connection refused elsewhere, and than the end of the time in a read's next
        # try.
        says_less = isinstance(error, errors.Connect) or (
            isinstance(error, errors.Deadline) and self._kind is Kind.READ
        )
        if self._last is None or not says_less:
            self._last = error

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
        await self._waiting.sleep(pause)
        self._begin_round()

    def _begin_round(self) -> None:
        self._tried.clear()
        self._has_asked = False
        self._pause_asked = None

    def _settled(self) -> Error:
        """The error to report. It never says `no` of a mutation of which any try may have happened."""
        error = self._last or out_of_time(self._timer.total)
        # A lost precondition stands: the state remembers the outcome of the request id, so it is the first try's
        # outcome too.
        if self._is_unknown and not isinstance(error, errors.Conflict):
            error.applied = Applied.UNKNOWN
        return error


def _is_transient(error: Error) -> bool:
    """Returns whether another attempt that is in flight may still succeed."""
    is_the_clusters = isinstance(error, (errors.UpstreamFailed, errors.DiskFull))
    return (error.is_retryable and not is_the_clusters) or error.reason == "COMPACTED"
