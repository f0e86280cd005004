"""Rollbacks, and upgrades that fail."""

import pytest
from harness.caller import Caller
from harness.namespace import CommandError, until
from harness.release import Release

PLACED = {"cluster": {"shards": 7, "slot_rule": "redis", "replicas": 3}}
DELETES_CLAIMS = {"retentionPolicy": {"whenScaled": "Delete"}}


def refused_rollback(release: Release, revision: int) -> str:
    """Asserts that the rollback fails and deletes no pod. Returns the hook's log."""
    pods = release.pod_ids()
    with pytest.raises(CommandError, match="holdfast-check-rollback"):
        release.rollback(revision)
    log = release.wait_for_job("holdfast-check-rollback", "Failed")
    assert release.pod_ids() == pods
    release.forget_refused_rollback()
    return log


def test_rollback_after_scaling_up_needs_the_members_removed(release: Release, caller: Caller) -> None:
    release.install(replicaCount=1, persistence=DELETES_CLAIMS)
    caller.put("greeting", "hello")
    release.upgrade(replicaCount=3)
    release.wait_for_rollout()
    release.wait_for_members(voters=3)
    assert "holdfast-1, holdfast-2; first run `holdfast member remove" in refused_rollback(release, 1)
    caller.put("farewell", "goodbye")

    release.holdfast("member", "remove", "holdfast-2")
    release.holdfast("member", "remove", "holdfast-1")
    release.rollback(1)
    release.wait_for_rollout()
    release.wait_for_members(voters=1)
    assert (caller.get("greeting"), caller.get("farewell")) == ("hello", "goodbye")


def test_rollback_with_placement_moves_replicas_first(release: Release, caller: Caller) -> None:
    release.install(config=PLACED, persistence=DELETES_CLAIMS)
    members = release.wait_for_placement(voters=3, replicas=3)
    release.upgrade(replicaCount=5, learners=[{"region": "us", "replicaCount": 1}])
    until("five members vote", lambda: len(release.status()["per_shard"][0]["voters"]) == 5)

    def holders() -> set[str]:
        return {name for shard in release.status()["per_shard"][1:] for name in shard["voters"] + shard["learners"]}

    until("the new pods hold replicas", lambda: {"holdfast-3", "holdfast-4", "holdfast-us-0"} <= holders())
    # A removed node stays in the Service until its readiness probe fails.
    with caller.traffic(expected_error="this node was removed from cluster"):
        release.rollback(1)
        assert set(release.member_ids()) == set(members)
        release.wait_for_rollout()
        assert release.wait_for_placement(voters=3, replicas=3) == members


def test_rollback_across_an_authentication_change_deletes_no_voter(release: Release) -> None:
    release.install(replicaCount=1, token={"enabled": False})
    release.upgrade(replicaCount=3)
    release.wait_for_rollout()
    release.wait_for_members(voters=3)
    release.upgrade(config={"auth": {"public": {"read": ["*"]}}})

    def is_denied(pod: str) -> bool:
        try:
            release.status(via=pod)
        except CommandError as error:
            return "token" in str(error)
        return False

    until("all nodes require credentials", lambda: all(map(is_denied, release.pod_ids())))
    assert "membership cannot be read" in refused_rollback(release, 1)
    release.rollback(2)
    release.wait_for_members(voters=3)


def test_automatic_rollback_passes_if_the_new_pods_never_joined(release: Release, caller: Caller) -> None:
    release.install(replicaCount=1)
    caller.put("greeting", "hello")
    release.namespace.create("ResourceQuota", "claims", spec={"hard": {"persistentvolumeclaims": "1"}})
    is_helm_3 = release.namespace.helm("version", "--short").startswith("v3.")
    with pytest.raises(CommandError, match="has been rolled back"):
        release.upgrade("--atomic" if is_helm_3 else "--rollback-on-failure", "--timeout=120s", replicaCount=3)
    assert release.namespace.get("statefulset", "holdfast")["spec"]["replicas"] == 1
    assert caller.get("greeting") == "hello"


def test_rollback_repairs_a_cluster_that_is_down(release: Release, caller: Caller) -> None:
    release.install(replicaCount=1)
    caller.put("greeting", "hello")
    release.upgrade(extraArgs=["--no-such-flag"])

    def restarts() -> int:
        statuses = release.namespace.get("pod", "holdfast-0")["status"].get("containerStatuses", [])
        return sum(status["restartCount"] for status in statuses)

    until("the node crashes", restarts)
    release.rollback(1)
    release.wait_for_rollout()
    assert caller.get("greeting") == "hello"


def test_rollback_of_a_cluster_that_is_down_deletes_no_volume(release: Release, caller: Caller) -> None:
    release.install(replicaCount=1, persistence=DELETES_CLAIMS, updateStrategy={"type": "OnDelete"})
    caller.put("greeting", "hello")
    release.upgrade(replicaCount=3)
    release.wait_for_rollout()
    release.wait_for_members(voters=3)
    release.upgrade(extraArgs=["--no-such-flag"])
    release.delete_pods(*release.pod_ids())
    for pod in ("holdfast-0", "holdfast-1", "holdfast-2"):
        release.wait_until_running(pod)
    assert "membership cannot be read" in refused_rollback(release, 1)

    release.rollback(2)
    release.delete_pods(*release.pod_ids())
    release.wait_for_rollout()
    # A node is ready without a leader, and DNS can hide it from the new one for 30 s.
    release.wait_for_members(voters=3)
    assert caller.get("greeting") == "hello"


def test_upgrade_that_fails_half_way_leaves_pods_that_restart(release: Release, caller: Caller) -> None:
    namespace = release.namespace
    release.install(replicaCount=1)
    caller.put("greeting", "hello")
    config = namespace.get("configmap", "holdfast")["data"]
    for persistence in ({"enabled": False}, {"storageClass": "other"}, {"labels": {"tier": "gold"}}):
        with pytest.raises(CommandError, match="which Kubernetes refuses for the StatefulSet"):
            release.upgrade(persistence=persistence, config={"policy_defaults": {"ttl": "2min"}})
    assert namespace.get("configmap", "holdfast")["data"] == config

    # Under `helm template`, the chart cannot see the StatefulSet, so the ConfigMap changes.
    namespace.kubectl("apply", "--filename=-", stdin=release.template())
    manifests = release.template("--set=persistence.enabled=false")
    with pytest.raises(CommandError, match="updates to statefulset spec"):
        namespace.kubectl("apply", "--filename=-", stdin=manifests)
    assert "engine: memory" in namespace.get("configmap", "holdfast")["data"]["holdfastd.yaml"]
    release.delete_pods("holdfast-0")
    assert caller.get("greeting") == "hello"


def test_rollback_undoes_an_upgrade_that_fails_half_way(release: Release, caller: Caller) -> None:
    namespace = release.namespace
    release.install(replicaCount=1)
    caller.put("greeting", "hello")
    config = namespace.get("configmap", "holdfast")["data"]
    namespace.create("ResourceQuota", "ports", spec={"hard": {"services.nodeports": "0"}})
    with pytest.raises(CommandError, match="quota"):
        release.upgrade(service={"type": "NodePort"}, config={"policy_defaults": {"ttl": "2min"}})
    assert namespace.get("configmap", "holdfast")["data"] != config

    release.rollback(1)
    assert namespace.get("configmap", "holdfast")["data"] == config
    assert caller.get("greeting") == "hello"


def test_undoing_a_half_finished_upgrade_fails_no_request(release: Release, caller: Caller) -> None:
    namespace = release.namespace
    release.install()
    release.wait_for_members(voters=3)
    before = release.pod_ids()
    obstacle = {
        "name": "obstacle",
        "image": caller.image,
        "command": ["sh", "-c", '[ "$HOSTNAME" != holdfast-1 ]'],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }

    def is_stuck() -> bool:
        statuses = namespace.get("pod", "holdfast-1")["status"].get("initContainerStatuses", [])
        return any(status["restartCount"] for status in statuses)

    with caller.traffic():
        release.upgrade(extraInitContainers=[obstacle])
        until("the upgrade is stuck at holdfast-1", is_stuck)
        upgraded = release.pod_ids()["holdfast-2"]
        assert upgraded != before["holdfast-2"]

        release.set_update_strategy(type="OnDelete", rollingUpdate=None)
        release.rollback(1)
        release.delete_pods("holdfast-1")
        release.wait_until_available(3)
        assert release.pod_ids()["holdfast-2"] == upgraded
        release.set_update_strategy(type="RollingUpdate")
        release.wait_for_rollout()
        release.wait_for_members(voters=3)
    assert release.pod_ids()["holdfast-2"] != upgraded
    assert release.pod_ids()["holdfast-0"] == before["holdfast-0"]
    # The patches must not conflict with Helm's next change.
    release.upgrade()
