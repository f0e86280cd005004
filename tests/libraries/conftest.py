"""Starts the server that the Redis libraries are tested against.

HOLDFAST_BIN names the directory that holds `holdfastd`, and the tests use a follower of a new three-node cluster.
With HOLDFAST_CONTROL=redis-server they use a new Redis instead, which shows that the tests themselves are right.
The tests share that server, so each uses keys of its own.
"""

import os
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from harness import valkey
from harness.holdfast import cluster

CONTROL = os.environ.get("HOLDFAST_CONTROL")
SUITE_TIMEOUT_SECONDS = 240


@pytest.fixture(scope="session")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    directory = tmp_path_factory.mktemp("server")
    yield from _redis(CONTROL, directory) if CONTROL else _follower(directory)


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


def _follower(directory: Path) -> Iterator[int]:
    binaries = os.environ.get("HOLDFAST_BIN")
    assert binaries, "set HOLDFAST_BIN to the directory that holds holdfastd"
    with cluster(str(Path(binaries, "holdfastd")), directory, {}, nodes=3) as nodes:
        yield next(node for node in nodes if not node.metric("is_leader")).resp_port


def _redis(program: str, directory: Path) -> Iterator[int]:
    with valkey.running(program, directory) as redis:
        yield redis.port
