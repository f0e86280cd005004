"""A blocking client for the Redis protocol."""

import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

from .report import BenchmarkError

TIMEOUT_SECONDS = 60


@dataclass(frozen=True)
class Failure:
    """An error reply or a lost connection. Numbers are masked, so that errors of one kind compare equal."""

    message: str


Command: TypeAlias = Sequence[bytes | memoryview]
Reply: TypeAlias = "bytes | int | Failure | list[Reply] | None"


class Connection:
    """Connects on first use, and again after losing the connection. Only one thread may use it at a time."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._socket: socket.socket | None = None

    def __enter__(self) -> "Connection":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call(self, *words: bytes | memoryview) -> Reply:
        return self.pipeline([words])[0]

    def execute(self, *words: bytes) -> None:
        """Sends a command whose reply must be OK."""
        if (reply := self.call(*words)) != b"OK":
            raise BenchmarkError(f"{words[0].decode()} gave {reply!r:.200}")

    def pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        try:
            (self._socket or self._connect()).sendall(encode(commands))
            return [self._receive() for _ in commands]
        except OSError as error:
            self.close()
            return [Failure(f"connection: {error}")] * len(commands)

    def close(self) -> None:
        if self._socket:
            self._reader.close()
            self._socket.close()
            self._socket = None

    def _connect(self) -> socket.socket:
        self._socket = socket.create_connection(("127.0.0.1", self._port), TIMEOUT_SECONDS)
        self._reader = self._socket.makefile("rb")
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self._socket

    def _receive(self) -> Reply:
        line = self._reader.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("closed by the server")
        kind, text = line[:1], line[1:-2]
        if kind == b"$":
            if text == b"-1":
                return None
            value = self._reader.read(int(text))
            if self._reader.read(2) != b"\r\n":
                raise ConnectionError("closed by the server")
            return value
        if kind == b"*":
            return [self._receive() for _ in range(int(text))]
        if kind == b"-":
            return Failure(re.sub(r"\d+", "N", text.decode(errors="replace"))[:100])
        return int(text) if kind == b":" else text


def encode(commands: Sequence[Command]) -> bytes:
    parts: list[bytes | memoryview] = []
    for words in commands:
        parts.append(b"*%d\r\n" % len(words))
        for word in words:
            parts += (b"$%d\r\n" % len(word), word, b"\r\n")
    return b"".join(parts)


def read_error(reply: Reply, value_bytes: int) -> str | None:
    """Returns what is wrong with a reply that should be a value of this size."""
    if isinstance(reply, Failure):
        return reply.message
    return None if isinstance(reply, bytes) and len(reply) == value_bytes else "missing or wrong value"
