"""What is safe to send again, how long to wait before, and how much of it there may be. Decides only; sends nothing."""

from __future__ import annotations

import enum
import random
import time

from . import error as errors
from .error import Error

#: First pause between two rounds over the endpoints, in seconds; an election usually takes a few of them.
_BACKOFF_FIRST = 0.025
#: Longest pause of our own making.
_BACKOFF_MAX = 0.5
#: Tries of one call that a full node may refuse: more of the same is not what it needs.
_OVERLOADED_MAX = 3
#: Attempts of one call that may end with an unexplained error of a proxy. The request itself may be its cause.
_UNEXPLAINED_MAX = 3

#: All calls of a client together may begin so many more rounds for each call that is answered, …
_EARNED = 0.2
#: … and so many a second though none is, …
_EARNED_A_SECOND = 10.0
#: … saved up to so many.
_SAVED_MAX = 100.0


class Kind(enum.Enum):
    """What one call may do again."""

    #: Changes nothing.
    READ = enum.auto()
    #: A mutation. It has a name, the same on every try: however often it is sent, it happens once.
    WRITE = enum.auto()


class Verdict(enum.Enum):
    GIVE_UP = enum.auto()
    #: At once, on another node; after a pause if all have been asked.
    ELSEWHERE = enum.auto()


def verdict(kind: Kind, error: Error, overloaded: int, unexplained: int) -> Verdict | float:
    """What to do after a try has failed with `error`: a number is the pause that the node asked for, in seconds.
    `overloaded` counts the refusals of full nodes so far, this one too, and `unexplained` the errors of proxies.
    """
    wait = error.retry_after.total_seconds() if error.retry_after is not None else None
    if isinstance(error, errors.Connect):
        return Verdict.ELSEWHERE
    if isinstance(error, errors.Unavailable):
        # A node that has long had no leader may be cut off from nodes that have one.
        if error.leaderless_for is not None:
            return Verdict.ELSEWHERE
        # The cluster as a whole cannot, until then; any other cause is the node's own, and another may answer now.
        return wait if wait is not None and error.reason in ("NO_LEADER", "NO_QUORUM") else Verdict.ELSEWHERE
    if isinstance(error, errors.Overloaded):
        # Only when it says when, and then not for long: a crowd that comes back at once keeps a full node full.
        return wait if wait is not None and overloaded < _OVERLOADED_MAX else Verdict.GIVE_UP
    if isinstance(error, errors.Internal) and error.is_retryable and unexplained < _UNEXPLAINED_MAX:
        return Verdict.ELSEWHERE
    # What one node does not know any more, another may.
    if error.reason == "COMPACTED":
        return Verdict.ELSEWHERE
    # A node may stop waiting before the call's deadline.
    if isinstance(error, errors.Deadline) and kind is Kind.READ:
        return Verdict.ELSEWHERE
    return Verdict.GIVE_UP


def is_node_fault(error: Error) -> bool:
    """Returns whether the node responded with an error that a node in touch with the cluster would not have."""
    return error.reason in ("NO_LEADER", "NO_QUORUM", "BEHIND", "NOT_READY")


class Backoff:
    """Pauses that double, each with half of it left to chance so that callers who failed together do not return
    together.
    """

    def __init__(self, rounds: int | None = None) -> None:
        """Without `rounds` it never ends."""
        self._rounds_left = rounds
        self._next = _BACKOFF_FIRST

    def pause(self, asked: float | None = None) -> float | None:
        """In seconds; what a node `asked` for, and up to a quarter more. None when the rounds are used up."""
        if self._rounds_left is not None:
            if self._rounds_left == 0:
                return None
            self._rounds_left -= 1
        if asked is not None:
            return asked + min(asked, _BACKOFF_MAX) * random.uniform(0, 0.25)
        pause, self._next = self._next, min(self._next * 2, _BACKOFF_MAX)
        return pause * random.uniform(0.5, 1)

    def extend(self) -> None:
        """Adds a round, so that the next pause does not count against the limit."""
        if self._rounds_left is not None:
            self._rounds_left += 1

    def slow_down(self) -> None:
        """Too much is asked again: from now on the longest pauses."""
        self._next = _BACKOFF_MAX


class Budget:
    """What all calls of a client may ask again: so that a cluster in trouble is not asked many times as much. Once it
    is used up, who waits for a leader asks seldom, and who met a full node gives up. Threads that count at the same
    moment may lose a fraction of it.
    """

    def __init__(self) -> None:
        self._rounds = _SAVED_MAX
        self._at = time.monotonic()

    def earn(self) -> None:
        """A call was answered."""
        if self._rounds < _SAVED_MAX:
            self._rounds = min(self._rounds + _EARNED, _SAVED_MAX)

    def spend(self) -> bool:
        """Whether there is one more round."""
        now = time.monotonic()
        self._rounds = min(self._rounds + (now - self._at) * _EARNED_A_SECOND, _SAVED_MAX)
        self._at = now
        if self._rounds < 1:
            return False
        self._rounds -= 1
        return True
