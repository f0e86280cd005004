"""A cluster of one Holdfast build."""

import argparse
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from capacity.cluster import START_SECONDS, Node, cluster
from capacity.report import BenchmarkError

from ..settings import Build, Settings
from .process import Service

# Longer than a node must be level before it is given leadership.
BALANCED_SECONDS = 7


@dataclass(frozen=True)
class Holdfast(Service):
    """`leader` is the node that led the most shards at the start, and `port` is its Redis port."""

    servers: Sequence[Node]
    leader: Node
    build: Build


@contextmanager
def running(
    settings: Settings, build: Build, config: Mapping[str, object], *, nodes: int = 3, shards: int = 1
) -> Iterator[Holdfast]:
    """Yields a new cluster once every shard has a leader. Options that `config` omits have their defaults."""
    options = argparse.Namespace(holdfastd=build.server, directory=settings.directory)
    with cluster(options, {"logging": {}, **config}, nodes=nodes, shards=shards) as started:
        led = _wait_for_leaders(started, shards)
        leader = started[led.index(max(led))]
        yield Holdfast(build.name, started, leader.resp_port, leader, build)


def _wait_for_leaders(nodes: Sequence[Node], shards: int) -> list[float]:
    """Returns how many shards each node leads, once elections and balancing have ended."""
    deadline = time.monotonic() + START_SECONDS
    led: list[float] = []
    since = 0.0
    while (now := time.monotonic()) < deadline:
        previous, led = led, [node.metric("is_leader") for node in nodes]
        if led != previous:
            since = now
        is_balanced = max(led) - min(led) <= 1
        if sum(led) == shards and (is_balanced or now - since >= BALANCED_SECONDS):
            return led
        time.sleep(0.5)
    raise BenchmarkError(f"the leaders of {shards} shard(s) had not settled after {START_SECONDS} s: {led}")
