"""Remedies for a disk or a policy without room."""

from pathlib import Path
from typing import Any

import pytest
from clusters import Clusters, assert_recovered, get, put
from harness.seed import seeded_bytes
from nodes import Node

VALUE_BYTES = 100_000
SMALL_DISK = {"max_bytes": "16MiB"}
LARGE_DISK = {"max_bytes": "48MiB"}
# 170 values and the log take over 90 % of this, but not all of it, even if the log still holds purged entries.
NEARLY_FULL = "19600kB"
EVICTING = {"match": "bulk/*", "eviction": "all"}
QUOTA = {"match": "bulk/*", "max_bytes": "1MiB"}


def fill(node: Node) -> None:
    """Writes until a value is refused."""
    assert not all(put(node, f"bulk/{number}", seeded_bytes(VALUE_BYTES, number)) for number in range(1000))


def free(node: Node, changes: dict[str, Any] | None) -> None:
    if changes:
        node.reload(**changes)
    else:
        node.run("holdfast del --prefix bulk/")


@pytest.mark.parametrize(
    ("remedy", "changes"),
    [
        ("elete unneeded keys", None),
        ("`eviction: all` in a policy", {"policies": [EVICTING]}),
        ("raise storage.max_bytes and reload", {"storage": LARGE_DISK}),
    ],
    ids=["delete", "evict", "raise"],
)
@pytest.mark.parametrize(("quota", "problem"), [("16MiB", "disk is full"), (NEARLY_FULL, "cannot evict enough")])
def test_disk_gets_room(
    clusters: Clusters, quota: str, problem: str, remedy: str, changes: dict[str, Any] | None
) -> None:
    [node] = clusters.start(1, storage=LARGE_DISK)
    for number in range(170):
        assert put(node, f"bulk/{number}", seeded_bytes(VALUE_BYTES, number))
    node.reload(storage={"max_bytes": quota})
    node.until_advised(problem, remedy)
    free(node, changes)
    assert_recovered(node)
    assert put(node, "bulk/new", seeded_bytes(VALUE_BYTES, "new"))


@pytest.mark.parametrize(
    ("remedy", "policy"),
    [("raise its `max_bytes`", QUOTA | {"max_bytes": "2MiB"}), ("set `eviction: all` in it", QUOTA | EVICTING)],
    ids=["raise", "evict"],
)
def test_policy_gets_room(clusters: Clusters, remedy: str, policy: dict[str, str]) -> None:
    [node] = clusters.start(1, policies=[QUOTA])
    fill(node)
    node.until_advised("writes are refused at its max_bytes", remedy)
    node.reload(policies=[policy])
    assert_recovered(node)
    assert put(node, "bulk/new", seeded_bytes(VALUE_BYTES, "new"))


def test_learner_gets_the_disk_of_the_voters(clusters: Clusters) -> None:
    [voter] = clusters.start(1, storage=LARGE_DISK)
    learner = clusters.add(voter, node={"role": "learner"}, storage=SMALL_DISK)
    learner.start()
    learner.until_ready()
    for number in range(200):
        assert put(voter, f"bulk/{number}", seeded_bytes(VALUE_BYTES, number))
    voter.until_advised(f"learner {learner.name}: its disk is full", "`storage.max_bytes` as the voters have")
    learner.reload(storage=LARGE_DISK)
    assert_recovered(voter, learner)
    assert get(learner, "bulk/199")


def test_snapshot_gets_room(clusters: Clusters) -> None:
    [voter] = clusters.start(1, storage={"log_keep_entries": 1})
    for number in range(200):
        assert put(voter, f"bulk/{number}", seeded_bytes(VALUE_BYTES, number))
    voter.restart()
    learner = clusters.add(voter, node={"role": "learner"})
    learner.data_dir.mkdir()
    mount = 'mount -t tmpfs -o size=96m,mode=700 disk "$0" && fallocate -l 80M "$0/other" && exec "$@"'
    learner.launcher = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", mount, str(learner.data_dir)]
    learner.start()
    voter.until_advised("enlarge the disk or remove other files from it", "Give it disk space")
    Path(f"/proc/{learner.server.process.pid}/root{learner.data_dir}/other").unlink()
    assert_recovered(voter, learner)
    assert get(learner, "bulk/199")
