"""Grows a cluster from 3 to 9 nodes and shrinks it to 5, while clients that never retry read and write."""

import argparse
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count

from harness.holdfast import Build, Node
from harness.report import Report, Result, describe_errors, progress
from harness.resp import Connection

from .cluster import SHARDS, PlacedCluster, Status, fill, key, placed, shard_of, value

STEP_SECONDS_MAX = 120
GAP_SECONDS_MAX = 1
SHARE_MAX = 0.4
READ_PAUSE_SECONDS = 0.02
# Nine nodes on two cores sustain about 270 SET/s. Near that rate, the gaps measure the machine.
WRITE_PAUSE_SECONDS = 0.2


class Load:
    """Reads old keys through three nodes, and writes new keys to every shard."""

    def __init__(self, keys: int) -> None:
        self.keys, self.reads, self.longest_gap = keys, 0, 0.0
        self.read_errors: Counter[str] = Counter()
        self.write_errors: Counter[str] = Counter()
        self.acknowledged: list[int] = []
        self.stopping = threading.Event()

    def read(self, node: Node) -> None:
        with Connection(node.resp_port) as connection:
            while not self.stopping.wait(READ_PAUSE_SECONDS):
                numbers = random.sample(range(self.keys), 20)
                replies = connection.pipeline([(b"GET", key(number)) for number in numbers])
                self.reads += len(replies)
                wrong = (reply for number, reply in zip(numbers, replies, strict=True) if reply != value(number))
                self.read_errors.update(f"{reply!r:.100}" for reply in wrong)

    def write(self, node: Node, shard: int) -> None:
        numbers = (number for number in count(self.keys) if shard_of(key(number)) == shard)
        last = time.monotonic()
        with Connection(node.resp_port) as connection:
            while not self.stopping.wait(WRITE_PAUSE_SECONDS):
                number = next(numbers)
                if (reply := connection.call(b"SET", key(number), value(number))) != b"OK":
                    self.write_errors[f"{reply!r:.100}"] += 1
                    continue
                self.acknowledged.append(number)
                now = time.monotonic()
                self.longest_gap, last = max(self.longest_gap, now - last), now

    def count_lost(self, node: Node) -> int:
        numbers, lost = [*range(self.keys), *self.acknowledged], 0
        with Connection(node.resp_port) as connection:
            for first in range(0, len(numbers), 1000):
                part = numbers[first : first + 1000]
                replies = connection.pipeline([(b"GET", key(number)) for number in part])
                lost += sum(reply != value(number) for number, reply in zip(part, replies, strict=True))
        return lost


@contextmanager
def running(load: Load, nodes: list[Node]) -> Iterator[None]:
    threads = [threading.Thread(target=load.read, args=[node]) for node in nodes]
    threads += [threading.Thread(target=load.write, args=[nodes[it % len(nodes)], it]) for it in range(1, SHARDS)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        load.stopping.set()
        for thread in threads:
            thread.join()


def run(build: Build, options: argparse.Namespace, report: Report) -> None:
    def add(title: str, measured: str, target: str, is_met: bool, detail: str = "") -> None:
        progress(f"{title}: {measured} {detail}")
        report.results.append(Result(title, measured, target, is_met, detail))

    def step(title: str, change: Callable[[PlacedCluster], None]) -> Status:
        began = time.monotonic()
        change(cluster)
        status = cluster.wait_until_balanced()
        took = time.monotonic() - began
        add(title, f"{took:.0f} s", f"{STEP_SECONDS_MAX} s", took <= STEP_SECONDS_MAX)
        return status

    with placed(build, options.directory, 3) as cluster:
        fill(cluster.nodes[0], options.keys)
        # Each node is then current, so that any miss is an error.
        time.sleep(2)
        load = Load(options.keys)
        with running(load, cluster.nodes[:3]):
            status = step("Grow from 3 to 9 nodes", grow)
            total = sum(shard["stored_bytes"] for shard in status["per_shard"])
            share = max(node["stored_bytes"] for node in status["nodes"]) / total
            add("Largest share of the data on 9 nodes", f"{share:.0%}", f"{SHARE_MAX:.0%}", share <= SHARE_MAX)
            moves = count_moves(cluster, step("Shrink to 5 nodes", shrink), options.quiet_seconds)
            add(f"Moves in the next {options.quiet_seconds:.0f} s", str(moves), "0", not moves)
        time.sleep(2)
        failed, lost = load.read_errors.total(), load.count_lost(cluster.nodes[4])
        add("Failed reads", f"{failed} of {load.reads:,}", "0", not failed, describe_errors(load.read_errors))
        add("Lost writes", f"{lost} of {load.keys + len(load.acknowledged):,}", "0", not lost)
        gap, errors = load.longest_gap, describe_errors(load.write_errors)
        add("Longest gap in a shard's writes", f"{gap:.2f} s", f"{GAP_SECONDS_MAX} s", gap < GAP_SECONDS_MAX, errors)


def grow(cluster: PlacedCluster) -> None:
    for node in cluster.start(6):
        cluster.cli("member", "promote", node.name)


def shrink(cluster: PlacedCluster) -> None:
    for node in reversed(cluster.nodes[5:]):
        cluster.cli("member", "remove", node.name)


def count_moves(cluster: PlacedCluster, status: Status, seconds: float) -> int:
    """Returns how often a shard's voters changed."""
    moves, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(2)
        before, status = status, cluster.status()
        shards = zip(before["per_shard"], status["per_shard"], strict=True)
        moves += sum(sorted(old["voters"]) != sorted(new["voters"]) for old, new in shards)
    return moves
