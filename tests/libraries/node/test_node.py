"""Runs the suites of the Node.js libraries. NODE_PATH names the directory of their packages."""

import os
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from conftest import PlacedCluster


@pytest.mark.parametrize("library", ["ioredis", "node-redis", "keyv", "connect-redis"])
def test_library(run_suite, library):
    suite = Path(__file__).with_name(f"{library}.test.cjs")
    run_suite(["node", "--test-reporter=tap", suite], passed=r"# pass [1-9]")


def test_ioredis_cluster_works_while_replicas_move(placed: "PlacedCluster") -> None:
    command = ["node", str(Path(__file__).with_name("ioredis-cluster.cjs"))]
    environment = os.environ | {"TEST_PORT": str(placed.port)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:
        try:
            assert load.stdout
            assert load.stdout.readline() == "running\n"
            placed.remove_master()
            assert load.communicate(timeout=120)[0] == "passed\n"
        finally:
            load.kill()
