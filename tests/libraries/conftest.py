"""Starts the server that the Redis libraries are tested against.

HOLDFAST_BIN names the directory that holds `holdfastd`, and the tests use a follower of a new three-node cluster.
With HOLDFAST_CONTROL=redis-server they use a new Redis instead, which shows that the tests themselves are right.
The tests share that server, so each uses keys of its own.
"""

import argparse
import os
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from capacity.cluster import Server, cluster, free_ports, spawn
from capacity.resp import Connection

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
    options = argparse.Namespace(holdfastd=str(Path(binaries, "holdfastd")), directory=directory)
    with cluster(options, {}, nodes=3) as nodes:
        yield next(node for node in nodes if not node.metric("is_leader")).resp_port


def _redis(program: str, directory: Path) -> Iterator[int]:
    [port] = free_ports(1)
    log = directory / "redis.log"
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), "--save", ""]
    with spawn(command, log) as process:
        with Connection(port) as connection:
            Server(process, log).wait_until_ready(lambda: connection.call(b"PING") == b"PONG")
        yield port
