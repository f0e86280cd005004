"""The time from a write until its invalidation has reached the last of many tracking connections.

The kernel notes when each message arrives. This process sleeps meanwhile, and so takes no core from the servers.
"""

import os
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from statistics import median, quantiles

from harness import holdfast, valkey
from harness.report import BenchmarkError, Result
from harness.resp import Connection, encode

from ...comparison import Comparison, Target
from ...settings import TTL_SECONDS, VALUE_BYTES, Settings
from ...waves.slices import Slice, alternate

CLIENTS = 200
WRITES_PER_ROUND = 100
TARGET_MS = Target(10, is_upper=True, unit=" ms")
#: How long this process sleeps after a write is acknowledged, before it collects the invalidations.
SLEEP_SECONDS = 0.01
TIMEOUT_SECONDS = 10
#: Python's `socket` does not name it.
SO_TIMESTAMPNS = 35
TIMESPEC = struct.Struct("ll")


@dataclass(frozen=True)
class Protocol:
    """How a connection begins to track, and reads a key. A reply is recognized by bytes that it contains."""

    key: bytes
    handshake: bytes
    accepted: bytes
    read: bytes


def exchange(key: bytes) -> Protocol:
    def field(number: int, content: bytes) -> bytes:
        return bytes([number << 3 | 2, len(content)]) + content

    # An ExchangeCall with `id` 1, a `get` and `track`.
    message = field(1, b"\x08\x01" + field(4, field(1, key)) + b"\x58\x01")
    upgrade = b"GET /v1/exchange HTTP/1.1\r\nHost: cache\r\nConnection: upgrade\r\nUpgrade: holdfast-exchange\r\n\r\n"
    return Protocol(key, upgrade, b"HTTP/1.1 101 ", struct.pack(">BI", 0, len(message)) + message)


def resp3(key: bytes) -> Protocol:
    handshake = encode([[b"HELLO", b"3"], [b"CLIENT", b"TRACKING", b"ON"]])
    return Protocol(key, handshake, b"+OK\r\n", encode([[b"GET", key]]))


class Trackers:
    """Connections that track one key, spread evenly over the ports."""

    def __init__(self, protocol: Protocol, ports: Sequence[int], write_port: int, stack: ExitStack) -> None:
        self._protocol = protocol
        self._writer = stack.enter_context(Connection(write_port))
        self._connections = []
        for number in range(CLIENTS):
            address = ("127.0.0.1", ports[number % len(ports)])
            connection = stack.enter_context(socket.create_connection(address, TIMEOUT_SECONDS))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
            connection.sendall(protocol.handshake)
            _receive(connection, protocol.accepted)
            self._connections.append(connection)
        self._write()
        # Followers apply a write after it is acknowledged.
        time.sleep(0.5)

    def measure(self) -> Slice:
        """Returns the seconds from sending a write until its acknowledgement, and until its last invalidation."""
        for connection in self._connections:
            connection.sendall(self._protocol.read)
        for connection in self._connections:
            _receive(connection, self._value)
        sent_ns = time.time_ns()
        self._write()
        acknowledged_ns = time.time_ns()
        time.sleep(SLEEP_SECONDS)
        arrivals = [_receive(connection, self._protocol.key) for connection in self._connections]
        if min(arrivals) < sent_ns:
            raise BenchmarkError("an invalidation came before its write, or the kernel gave it no timestamp")
        return Slice(0, [(acknowledged_ns - sent_ns) / 1e9, (max(arrivals) - sent_ns) / 1e9])

    def _write(self) -> None:
        self._value = os.urandom(VALUE_BYTES)
        self._writer.execute(b"SET", self._protocol.key, self._value, b"EX", b"%d" % TTL_SECONDS)


def run(settings: Settings, report: Comparison) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(holdfast.running(settings.directory, settings.builds[0], {}))
        client_ports, resp_ports = zip(*((node.client_port, node.resp_port) for node in cluster.servers), strict=True)
        track = partial(Trackers, write_port=cluster.port, stack=stack)
        ours = "Holdfast's libraries"
        sides = {
            ours: track(exchange(b"tracked/exchange"), client_ports),
            "Holdfast, `CLIENT TRACKING`": track(resp3(b"tracked/resp3"), resp_ports),
        }
        if settings.has_peers:
            peer = stack.enter_context(valkey.running(valkey.resp_program("server"), settings.directory))
            sides[f"{peer.name}, `CLIENT TRACKING`"] = Trackers(resp3(b"tracked/resp3"), [peer.port], peer.port, stack)
        writes = settings.rounds * WRITES_PER_ROUND
        results = alternate({name: side.measure for name, side in sides.items()}, float("inf"), writes)

    columns, table = ["Acknowledged", "Last invalidation"], []
    for name, slices in results.items():
        series = [[1000 * one.seconds[index] for one in slices] for index in range(len(columns))]
        cells = [f"{median(ms):.2f}, {_p99(ms):.2f}" for ms in series]
        report.publish(name, dict(zip(columns, cells, strict=True)))
        table.append([name, *cells])
        if name == ours:
            title, p99 = f"From a write to its invalidation in {CLIENTS} near caches, p99", _p99(series[-1])
            report.results.append(Result(title, f"{p99:.2f} ms", str(TARGET_MS), TARGET_MS.is_met(p99)))
    introduction = (
        f"The p50 and p99 of {writes} writes, in milliseconds from sending one. {CLIENTS} connections track its key, "
        "spread over\nHoldfast's three nodes. The other server is one process, and syncs nothing."
    )
    report.section("Invalidating near caches", introduction, ["Protocol", *columns], table)


def _receive(connection: socket.socket, expected: bytes) -> int:
    """Reads until these bytes have come. Returns when the last of them arrived, or 0 without a timestamp."""
    received, arrived_ns = b"", 0
    while expected not in received:
        try:
            chunk, controls, _, _ = connection.recvmsg(4096, socket.CMSG_SPACE(TIMESPEC.size))
        except TimeoutError:
            chunk, controls = b"", []
        if not chunk:
            raise BenchmarkError(f"a tracking connection got {received[-120:]!r} instead of {expected[:30]!r}")
        received += chunk
        for _, _, timespec in controls:
            seconds, nanoseconds = TIMESPEC.unpack(timespec)
            arrived_ns = seconds * 10**9 + nanoseconds
    return arrived_ns


def _p99(values: Sequence[float]) -> float:
    return quantiles(values, n=100, method="inclusive")[-1]
