"""The bytes of an upgraded connection: the HTTP/1.1 handshake, and then frames. Does no I/O."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from google.protobuf.message import DecodeError

from ..contract import MESSAGE_BYTES_MAX
from ..v1 import cache_pb2 as v1

#: The flags and the length that precede each frame.
PREFIX = struct.Struct(">BI")

_PREFIX_BYTES = PREFIX.size
_PROTOCOL = "holdfast-exchange"
_TRAILERS_FLAG = 0x80
_HEAD_BYTES_MAX = 64 << 10
#: The size of a TLS record. A smaller read could leave decrypted bytes behind, which no poll would report.
_READ_BYTES_MIN = 16 << 10
_BUFFER_BYTES = 32 << 10
#: A buffer that has grown beyond this size is freed after its frame.
_KEPT_BYTES_MAX = 256 << 10

_parse = v1.ExchangeResponse.FromString


class End(NamedTuple):
    """Why a stream has ended."""

    why: str
    #: The node ended it in order, and so began none of the unanswered calls.
    is_clean: bool = False


def upgrade_request(host: str, metadata: Iterable[tuple[str, str]]) -> bytes:
    headers = [("host", host), ("connection", "upgrade"), ("upgrade", _PROTOCOL), *metadata]
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
    return f"GET /v1/exchange HTTP/1.1\r\n{lines}\r\n".encode()


def upgrade_headers(response: bytes) -> dict[str, str] | None:
    """Returns the headers of a successful upgrade, or None if they are incomplete. Raises `ConnectionError`."""
    head, is_complete, rest = response.partition(b"\r\n\r\n")
    status = head.partition(b"\r\n")[0]
    if not b"HTTP/1.1 101".startswith(status[:12].rstrip(b"\r")) or len(head) > _HEAD_BYTES_MAX:
        raise ConnectionError(f"the upgrade was refused with {status[:80]!r}")
    if not is_complete:
        return None
    headers = _fields(head)
    if headers.get("upgrade", "").lower() != _PROTOCOL or rest:
        raise ConnectionError("the peer switched to another protocol")
    return headers


class FrameReader:
    """Splits received bytes into messages. The caller reads into `space`, and then calls `take`."""

    def __init__(self) -> None:
        self.space = self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        #: The bytes of an incomplete frame, at the start of the buffer.
        self.partial_bytes = 0
        self.end: End | None = None

    def take(self, count: int) -> list[v1.ExchangeResponse]:
        """Returns the messages that `count` more bytes complete. Sets `end` at the trailers or an invalid frame."""
        buffer, filled = self._buffer, self.partial_bytes + count
        messages: list[v1.ExchangeResponse] = []
        start = length = 0
        while filled - start >= _PREFIX_BYTES:
            flags, length = PREFIX.unpack_from(buffer, start)
            if (flags and flags != _TRAILERS_FLAG) or length > MESSAGE_BYTES_MAX:
                self.end = End(f"invalid frame with flags {flags:#x} and length {length}")
                return messages
            stop = start + _PREFIX_BYTES + length
            if stop > filled:
                break
            payload = buffer[start + _PREFIX_BYTES : stop]
            if flags:
                status = _fields(bytes(payload)).get("grpc-status")
                self.end = End(f"the node ended the stream with status {status}", status == "0")
                return messages
            try:
                messages.append(_parse(payload))  # type: ignore[arg-type]
            except DecodeError:
                self.end = End("invalid message")
                return messages
            start, length = stop, 0
        if start < filled or self.partial_bytes:
            self._keep(start, filled, length)
        return messages

    def _keep(self, start: int, filled: int, length: int) -> None:
        """Moves the incomplete frame to the start of a buffer that has room for its `length`."""
        partial = self._buffer[start:filled]
        needed = max(_PREFIX_BYTES + length + _READ_BYTES_MIN, _BUFFER_BYTES)
        is_replaced = not needed <= len(self._buffer) <= max(needed, _KEPT_BYTES_MAX)
        if is_replaced:
            self._buffer = memoryview(bytearray(needed))
        if is_replaced or start:
            self._buffer[: len(partial)] = partial
        self.partial_bytes = len(partial)
        self.space = self._buffer[len(partial) :]


def _fields(text: bytes) -> dict[str, str]:
    lines = (line.partition(":") for line in text.decode("latin-1").split("\r\n"))
    return {name.lower(): value.strip() for name, _, value in lines}
