"""Hands out loopback ports that no other test process takes, even before a server binds them or while it restarts.

The harnesses of all languages follow one rule. The ports from 10000 to 31999 form blocks of 100. A process owns a block
while it listens on the block's first port, and hands out only the other ports of its own blocks.
"""

import random
import socket
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from .report import BenchmarkError

BLOCK_SIZE = 100
# The first port of each block. Linux gives outgoing connections the ports from 32768 up.
BLOCKS = range(10_000, 32_000, BLOCK_SIZE)
# Several suites and checkouts share the blocks, so a long run uses its ports again instead of taking more.
BLOCKS_PER_PROCESS = 30


def free_ports(count: int) -> list[int]:
    """Returns free ports, which stay reserved against other processes until this one exits."""
    return _pool.take(count)


@contextmanager
def reserved_range(count: int) -> Iterator[int]:
    """Yields the first of `count` consecutive free ports, which stay reserved until the context ends."""
    if not 0 < count < BLOCK_SIZE:
        raise BenchmarkError(f"a range has 1 to {BLOCK_SIZE - 1} free ports, but {count:,} were requested")
    listener, ports = _claim_block(count)
    with listener:
        yield ports.start


class PortPool:
    """Hands out the ports of its own blocks in turn. Threads may share it."""

    def __init__(self, blocks_before_reuse: int) -> None:
        self._blocks_before_reuse = blocks_before_reuse
        self._lock = threading.Lock()
        self._listeners: list[socket.socket] = []
        self._owned: list[int] = []
        self._untried: deque[int] = deque()

    def take(self, count: int) -> list[int]:
        """Returns free ports. A port is returned again only after all others of the pool have been tried."""
        if count > (limit := self._blocks_before_reuse * (BLOCK_SIZE - 1)):
            raise BenchmarkError(f"{count:,} free ports are needed, but a process gets at most {limit:,} at once")
        ports: list[int] = []
        with self._lock:
            candidates = self._candidates()
            while len(ports) < count:
                if (port := next(candidates)) not in ports and _can_bind(port):
                    ports.append(port)
        return ports

    def close(self) -> None:
        """Releases the blocks."""
        for listener in self._listeners:
            listener.close()

    def _candidates(self) -> Iterator[int]:
        yield from self._drain()
        while len(self._listeners) < self._blocks_before_reuse:
            self._grow()
            yield from self._drain()
        self._untried.extend(self._owned)
        # Only a process whose servers occupy all its ports takes further blocks.
        while True:
            yield from self._drain()
            self._grow()

    def _drain(self) -> Iterator[int]:
        while self._untried:
            yield self._untried.popleft()

    def _grow(self) -> None:
        listener, ports = _claim_block(1)
        self._listeners.append(listener)
        self._owned.extend(ports)
        self._untried.extend(ports)


_pool = PortPool(BLOCKS_PER_PROCESS)


def _claim_block(count: int) -> tuple[socket.socket, range]:
    """Returns the listener that owns a block, and the block's other ports, of which the first `count` are free."""
    start = random.SystemRandom().randrange(len(BLOCKS))
    for first in (*BLOCKS[start:], *BLOCKS[:start]):
        try:
            listener = socket.create_server(("127.0.0.1", first))
        except OSError:
            continue
        ports = range(first + 1, first + BLOCK_SIZE)
        # A server can outlive the process that owned its block.
        if all(map(_can_bind, ports[:count])):
            return listener, ports
        listener.close()
    raise BenchmarkError(f"no block from port {BLOCKS.start} to {BLOCKS.stop - 1} has free ports; end other test runs")


def _can_bind(port: int) -> bool:
    # The probe does not listen, so a copy in a child that another thread has just forked blocks no server.
    with socket.socket() as probe, suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("127.0.0.1", port))
        return True
    return False
