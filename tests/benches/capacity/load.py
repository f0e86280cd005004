"""Generates keys, incompressible values and concurrent load."""

import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from harness.holdfast import Node
from harness.report import BenchmarkError, describe_errors
from harness.resp import Connection, Failure
from harness.units import MIB, decimal

KEY_PREFIX = "key/"
# The pause after an error, which keeps refused clients from taking the server's CPU.
BACKOFF_SECONDS = 0.1

_KEY_FORMAT = KEY_PREFIX.encode() + b"%011d"
# So much larger than a compression block that slices within one block rarely overlap.
_NOISE = memoryview(os.urandom(64 * MIB))
_FILL_CONNECTIONS = 2
_FILL_RETRY_SECONDS = 60


def key(index: int) -> bytes:
    """Returns a 15-byte key. The multiplier is odd, so keys are distinct, and their order is unrelated to `index`."""
    return _KEY_FORMAT % (index * 2654435761 % 2**32)


def value(size: int) -> memoryview:
    start = int(random.random() * (len(_NOISE) - size))
    return _NOISE[start : start + size]


@dataclass
class Tally:
    """Counts the successes and errors of several threads."""

    successes: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def record(self, error: str | None) -> None:
        with self._lock:
            if error is None:
                self.successes += 1
            else:
                self.errors[error] += 1

    def add(self, successes: int) -> None:
        with self._lock:
            self.successes += successes

    def failures(self) -> int:
        with self._lock:
            return self.errors.total()


@contextmanager
def workers(count: int, work: Callable[[int, threading.Event], None]) -> Iterator[threading.Event]:
    """Runs `work(index, stop)` on `count` threads. `stop` is set when the context ends or a thread raises."""
    stop = threading.Event()
    raised: list[Exception] = []

    def run(index: int) -> None:
        try:
            work(index, stop)
        except Exception as error:
            raised.append(error)
            stop.set()

    threads = [threading.Thread(target=run, args=(index,), daemon=True) for index in range(count)]
    try:
        for thread in threads:
            thread.start()
        yield stop
    finally:
        stop.set()
    # Not reached on an interrupt, so that cleanup does not wait for replies.
    for thread in threads:
        thread.join()
    if raised:
        raise raised[0]


def fill(node: Node, indexes: range, value_bytes: int) -> str:
    """Stores a value under each of these keys, retrying refused batches. Returns a summary."""
    batch_keys = max(1, min(500, MIB // value_bytes))
    pending = iter([indexes[start : start + batch_keys] for start in range(0, len(indexes), batch_keys)])
    tally = Tally()

    def write(_: int, stop: threading.Event) -> None:
        with Connection(node.resp_port) as connection:
            # The first thread to find no batch sets `stop`. The others still finish theirs.
            while not stop.is_set() and (batch := next(pending, None)):
                words = [word for index in batch for word in (key(index), value(value_bytes))]
                deadline = time.monotonic() + _FILL_RETRY_SECONDS
                while isinstance(reply := connection.call(b"MSET", *words), Failure):
                    node.check_running()
                    if time.monotonic() > deadline:
                        raise BenchmarkError(f"MSET failed for {_FILL_RETRY_SECONDS} s: {reply.message}")
                    tally.record(reply.message)
                    time.sleep(BACKOFF_SECONDS)
        stop.set()

    started = time.monotonic()
    with workers(_FILL_CONNECTIONS, write) as finished:
        finished.wait()
    rate = len(indexes) / (time.monotonic() - started)
    return (
        f"loaded at {rate:,.0f} keys/s, {decimal(rate * value_bytes)}/s; "
        f"retried batches: {describe_errors(tally.errors)}"
    )
