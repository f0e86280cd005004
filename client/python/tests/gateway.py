"""A proxy that treats upgraded connections as a test tells it to, and passes gRPC on."""

from __future__ import annotations

import contextlib
import socket
import struct
from typing import Any, Callable

from cluster import until
from link import Link

from holdfast.v1 import cache_pb2 as v1

#: Gets the client's bytes, and returns the response.
Script = Callable[[bytes], bytes]


def frame(payload: bytes | v1.ExchangeResponse, flags: int = 0) -> bytes:
    data = payload if isinstance(payload, bytes) else payload.SerializeToString()
    return struct.pack(">BI", flags, len(data)) + data


class Gateway(Link):
    def __init__(self, address: str, on_upgrade: Script | None = None) -> None:
        self.upgrades = 0
        #: Answers the next message in place of the node, which then gets nothing more from that connection.
        self.scripts: list[Script] = []
        self._on_upgrade = on_upgrade
        super().__init__(address)

    def __enter__(self) -> Gateway:
        return self

    def __exit__(self, *_: object) -> None:
        self.cut()

    def _pass_on(self, one: socket.socket, other: socket.socket, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            if is_response or not one.recv(4, socket.MSG_PEEK).startswith(b"GET"):
                return super()._pass_on(one, other, is_response)
            self.upgrades += 1
            script = self._on_upgrade
            while (data := one.recv(65536)) and not script:
                is_call = data[0] == 0 and len(data) > 5
                if is_call and self.scripts:
                    script = self.scripts.pop()
                    break
                other.sendall(data)
            if script:
                one.sendall(script(data))


def warm_up(client: Any, call: Callable[[], object] | None = None) -> list[str]:
    """Returns once the call uses an Exchange stream. The list collects the methods of later unary calls."""
    waiting, unary = getattr(client, "_calls", client)._shared.waiting, []
    send = waiting.call

    def record(node: Any, method: Any, *args: Any) -> Any:
        unary.append(method.path)
        return send(node, method, *args)

    def is_streamed() -> bool:
        unary.clear()
        call() if call else client.get("test/absent")
        return not unary

    waiting.call = record
    until("calls use an Exchange stream", is_streamed)
    return unary
