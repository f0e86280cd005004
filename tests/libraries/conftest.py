"""Starts the server that the Redis libraries are tested against.

HOLDFAST_BIN names the directory that holds `holdfastd`, and the tests use a follower of a new three-node cluster.
With HOLDFAST_CONTROL=redis-server they use a new Redis instead, which shows that the tests themselves are right.
The tests share that server, so each uses keys of its own. Those of cluster mode start a Holdfast cluster each,
and those of client-side caching always use Holdfast.
"""

import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from harness import valkey
from harness.holdfast import Node, cluster, under_test

CONTROL = os.environ.get("HOLDFAST_CONTROL")
SUITE_TIMEOUT_SECONDS = 240
MOVES_TIMEOUT_SECONDS = 120


@dataclass(frozen=True)
class PlacedCluster:
    """Four nodes in Redis cluster mode, with three replicas of each shard."""

    nodes: Sequence[Node]

    @property
    def port(self) -> int:
        """Returns the Redis port of a node that stays."""
        return self.nodes[0].resp_port

    def wait_until_placed(self) -> None:
        deadline = time.monotonic() + MOVES_TIMEOUT_SECONDS
        while True:
            shards = json.loads(_holdfast(self.nodes[0], "cluster", "status", "-o", "json"))["per_shard"][1:]
            if shards and all(it["leader"] and len(it["voters"]) == 3 and not it.get("move") for it in shards):
                return
            assert time.monotonic() < deadline, f"the shards were not placed: {shards}"
            time.sleep(0.2)

    def remove_master(self) -> None:
        """Removes the node that leads the most shards, and returns once its replicas have moved."""
        busiest = max(self.nodes[1:], key=lambda node: node.metric("is_leader"))
        _holdfast(self.nodes[0], "member", "remove", busiest.name, "--within", f"{MOVES_TIMEOUT_SECONDS}s")


@dataclass(frozen=True)
class SharedCluster:
    """The three nodes that most tests use. `follower` is the one behind `port`."""

    follower: Node
    others: Sequence[Node]

    def change_leader(self) -> None:
        successor = next(node for node in self.others if not node.metric("is_leader"))
        _holdfast(self.follower, "cluster", "transfer-leader", successor.name)


@pytest.fixture
def placed(tmp_path: Path) -> Iterator[PlacedCluster]:
    # When a master changes, a client may write through one node and read through another.
    config = {"redis": {"mode": "cluster", "consistency": "linearizable"}}
    keys = {"slot_rule": "redis", "replicas": 3}
    with cluster(under_test(), tmp_path, config, nodes=4, shards=5, cluster_keys=keys) as nodes:
        started = PlacedCluster(nodes)
        started.wait_until_placed()
        yield started


@pytest.fixture(scope="session")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster]:
    with cluster(under_test(), tmp_path_factory.mktemp("cluster"), {}, nodes=3) as nodes:
        follower = next(node for node in nodes if not node.metric("is_leader"))
        yield SharedCluster(follower, [node for node in nodes if node is not follower])


@pytest.fixture(scope="session")
def port(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    if CONTROL:
        with valkey.running(CONTROL, tmp_path_factory.mktemp("server")) as redis:
            yield redis.port
    else:
        yield request.getfixturevalue("shared").follower.resp_port


@pytest.fixture
def url(port: int) -> str:
    return f"redis://127.0.0.1:{port}"


@pytest.fixture
def run_suite(port: int) -> Callable[..., None]:
    """Runs tests written in another language. `passed` matches the count of passes, so an empty suite fails."""

    def run(command: Sequence[str | Path], *, passed: str, **variables: str) -> None:
        environment = os.environ | {"TEST_PORT": str(port), "TEST_SERVER": "redis" if CONTROL else "holdfast"}
        result = subprocess.run(
            command,
            env=environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=SUITE_TIMEOUT_SECONDS,
        )
        print(result.stdout)
        assert result.returncode == 0, "the suite failed; its output follows"
        assert re.search(passed, result.stdout), "the suite ran no test"

    return run


def _holdfast(node: Node, *arguments: str) -> str:
    command = [under_test("holdfast"), "--endpoints", f"127.0.0.1:{node.client_port}", *arguments]
    return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True)
