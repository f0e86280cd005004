"""Stale results are refreshed in processes that end right after their job."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster

import holdfast


def run_job(cluster: Cluster, key: str, scenario: str) -> tuple[str, bytes | None]:
    """Returns what a job got from a stale key, and what is stored once its process has ended."""
    node = cluster.endpoints[0]
    with holdfast.Client(node, follow_leader=False, timeout=PATIENCE) as client:
        client.set(key, '"old"', ttl=600, stale_while_revalidate=600)
        client.invalidate(key)
        # The job reads from this node, which has applied the invalidation once it has answered.
        assert client.get(key).state is holdfast.State.STALE
        ran = subprocess.run(
            [sys.executable, Path(__file__).with_name("forking_app.py"), node, key, scenario],
            env={**os.environ, "PYTHONPATH": str(Path(holdfast.__file__).parents[1])},
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE,
        )
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.strip(), client.get(key, consistency=holdfast.Consistency.LINEARIZABLE).value


@pytest.mark.parametrize(
    "scenario", ["inherited-client", "imported-in-child", "failed-job", "stopped-loop", "closed-loop"]
)
def test_child_finishes_its_refresh_before_it_exits(cluster: Cluster, key: str, scenario: str) -> None:
    assert run_job(cluster, key, scenario) == ("old", b'"new"')


def test_new_pool_worker_refreshes_in_the_foreground(cluster: Cluster, key: str) -> None:
    assert run_job(cluster, key, "terminated-pool") == ("new", b'"new"')


def test_emergency_exit_does_not_wait(cluster: Cluster, key: str) -> None:
    assert run_job(cluster, key, "watchdog") == ("old", b'"old"')
