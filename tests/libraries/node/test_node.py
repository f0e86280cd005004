"""Runs the suites of the Node.js libraries. NODE_PATH names the directory of their packages."""

import os
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from conftest import PlacedCluster, SharedCluster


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


def test_node_redis_caches_across_nodes_and_a_leader_change(shared: "SharedCluster") -> None:
    command = ["node", str(Path(__file__).with_name("node-redis-caching.cjs"))]
    ports = {"TEST_PORT": str(shared.follower.resp_port), "OTHER_PORT": str(shared.others[0].resp_port)}
    with subprocess.Popen(
        command, env=os.environ | ports, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as client:
        try:
            assert client.stdout
            assert client.stdout.readline() == "cached\n"
            shared.change_leader()
            assert client.communicate(timeout=120)[0] == "passed\n"
        finally:
            client.kill()
