"""A call in flight on an Exchange stream: its encoding, and what its reply means."""

from __future__ import annotations

import abc
import functools
import itertools
from collections.abc import Awaitable
from typing import Any, Callable

from google.protobuf.message import Message

from .. import status
from ..channels import Line
from ..error import Error
from ..v1 import cache_pb2 as v1
from ..varint import varint
from .framing import End

#: Calls in different lanes share no stream. A lane is a combination of these flags.
SMALL = 0
BULK = 1
TRACKED = 2

#: Larger requests are unary calls, and larger values are read in a bulk lane.
SMALL_BYTES_MAX = 128 << 10
#: The precision of waits that have no timer of their own.
TICK_SECONDS = 0.02

_TIMEOUT_MS_MAX = 2**32 - 1
_LENGTH_DELIMITED = 2

#: IDs are unique in the process, because a connection may pass to another stream while a reply is outstanding.
next_id = itertools.count(1).__next__


def encode_call(call_id: int, field: str, request: Message, lane: int, timeout: float) -> bytes:
    """Returns an `ExchangeRequest` with one call. Concatenated requests are one request with all their calls."""
    # Building the two enclosing messages would take a tenth of a read's CPU.
    body = request.SerializeToString()
    call = b"%b%b%b\x08%b" % (_call_start(field, lane, int(timeout * 1000)), _length(len(body)), body, varint(call_id))
    return b"\x0a%b%b" % (_length(len(call)), call)


_length = functools.lru_cache(maxsize=1024)(varint)


@functools.lru_cache(maxsize=256)
def _call_start(field: str, lane: int, timeout_ms: int) -> bytes:
    """Returns the options of an `ExchangeCall`, and the tag of its request."""
    options = v1.ExchangeCall(
        timeout_ms=max(1, min(timeout_ms, _TIMEOUT_MS_MAX)),
        track=bool(lane & TRACKED),
        value_bytes_max=0 if lane & BULK else SMALL_BYTES_MAX,
    )
    number = options.DESCRIPTOR.fields_by_name[field].number
    return options.SerializeToString() + varint(number << 3 | _LENGTH_DELIMITED)


class SharedResponse:
    """A `GetResponse` whose replica and token are those of the enclosing message."""

    __slots__ = ("_message", "answer", "token")

    def __init__(self, answer: v1.Answer, message: v1.ExchangeResponse) -> None:
        self.answer = answer
        self.token = message.token
        self._message = message

    @property
    def replica(self) -> v1.Replica:
        return self._message.replica


class Sent(abc.ABC):
    #: Set on success: what the unary method would have returned.
    response: Any = None
    #: The leader to which the node forwarded a mutation.
    leader = ""
    #: The reply, whether or not it is a success.
    reply: v1.ExchangeReply | None = None
    #: Set if the stream has ended without a reply.
    end: End | None = None
    #: The longest `wait` while the call has a backup. A lock cannot wait as long as the longest timeout.
    poll_seconds = 60.0

    @property
    @abc.abstractmethod
    def line(self) -> Line: ...

    def wait_briefly(self, timeout: float) -> Awaitable[None]:
        """Waits as cheaply as possible, but not much beyond the time at which the call may need a backup."""
        return self.wait(timeout / 8 if timeout < 2 else 0.25)

    @abc.abstractmethod
    async def wait(self, seconds: float) -> None:
        """Waits until the call is done or `wake` is called. May return earlier."""

    @abc.abstractmethod
    def wake(self) -> None: ...

    @abc.abstractmethod
    def abandon(self) -> None:
        """Ignores the reply, if it is still outstanding. The node continues the call."""

    @property
    def is_done(self) -> bool:
        return self.reply is not None or self.end is not None

    @property
    def is_large(self) -> bool:
        return self.reply is not None and self.reply.HasField("large")

    def error(self, is_mutation: bool) -> Error | None:
        """Returns why a call that is done has no response, or None if it is to be sent again."""
        if self.reply is not None:
            return None if self.is_large else status.key_error(self.reply.error, is_mutation)
        return status.connection_lost(self.end.why, is_mutation) if self.end and not self.end.is_clean else None

    def settle(self, message: v1.ExchangeResponse, reply: v1.ExchangeReply) -> None:
        kind = reply.WhichOneof("reply")
        if kind == "answer":
            self.response = SharedResponse(reply.answer, message)
        elif kind and kind != "error" and kind != "large":
            self.leader = reply.leader
            self.response = getattr(reply, kind)
        # This comes last, because another thread may be checking `is_done`.
        self.reply = reply


class Ping:
    """A probe on the connection of a call. Behind a balancer, any other connection may lead to another node."""

    def __init__(self, pongs: Callable[[], int]) -> None:
        self._pongs = pongs
        self._earlier = pongs()

    def done(self) -> bool:
        return self._pongs() > self._earlier

    def exception(self) -> None:
        return None

    def cancel(self) -> bool:
        return True
