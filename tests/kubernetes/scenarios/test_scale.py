"""Changes to the number of voters and to the size of their volumes."""

import os

import pytest
from harness.namespace import CommandError
from harness.release import Release, image_values


def test_scaling_from_three_to_five_and_back_restarts_no_pod_and_loses_no_write(release, caller):
    release.install()
    release.wait_for_members(voters=3)
    members, pods = release.member_ids(), release.pod_ids()
    # A removed node stays in the Service until its readiness probe fails.
    with caller.traffic(expected_error="this node was removed from cluster"):
        release.upgrade(replicaCount=5)
        release.wait_for_rollout()
        release.wait_for_members(voters=5)

        release.holdfast("member", "remove", "holdfast-4")
        release.holdfast("member", "remove", "holdfast-3")
        release.upgrade(replicaCount=3)
        release.namespace.kubectl("delete", "pvc", "data-holdfast-4", "data-holdfast-3")
        release.wait_for_rollout()
        release.wait_for_members(voters=3)
    assert release.member_ids() == members
    assert release.pod_ids() == pods
    release.test()


def test_scaling_with_the_image_of_the_latest_release(release: Release) -> None:
    # That image cannot generate a token.
    release.namespace.create("Secret", "own", stringData={"token": "a-token-of-the-operator"})
    image = image_values(os.environ["HOLDFAST_EARLIER_IMAGE"])
    release.install(replicaCount=1, image=image, token={"existingSecret": "own"})
    release.upgrade(replicaCount=3)
    release.wait_for_rollout()
    release.wait_for_members(voters=3)
    with pytest.raises(CommandError, match="holdfast-check-rollback"):
        release.rollback(1)
    assert "member remove" in release.wait_for_job("holdfast-check-rollback", "Failed")


def test_scaling_with_placement_moves_replicas_and_loses_no_write(release, caller):
    release.install(config={"cluster": {"shards": 7, "slot_rule": "redis", "replicas": 3}})
    assert set(release.wait_for_placement(voters=3, replicas=3).values()) == {6}
    # A removed node stays in the Service until its readiness probe fails.
    with caller.traffic(expected_error="this node was removed from cluster"):
        release.upgrade(replicaCount=6)
        release.wait_for_rollout()
        grown = release.wait_for_placement(voters=6, replicas=3)
        assert len(grown) == 6
        assert max(grown.values()) < 6

        # The hook moves the replicas and removes the members before their pods are deleted.
        release.upgrade(replicaCount=4)
        remaining = {f"holdfast-{index}" for index in range(4)}
        assert set(release.member_ids()) == remaining
        release.namespace.kubectl("delete", "pvc", "data-holdfast-5", "data-holdfast-4")
        release.wait_for_rollout()
        assert set(release.wait_for_placement(voters=4, replicas=3)) == remaining
    release.test()

    with pytest.raises(CommandError, match="raise replicaCount"):
        release.upgrade(replicaCount=2)


def test_scale_down_that_would_lose_the_quorum_fails_before_any_change(release, caller):
    release.install()
    release.wait_for_members(voters=3)
    pods = release.pod_ids()
    with pytest.raises(CommandError, match="holdfast-check-scale-down"):
        release.upgrade(replicaCount=1)
    assert "member remove" in release.wait_for_job("holdfast-check-scale-down", "Failed")
    assert release.namespace.get("statefulset", "holdfast")["spec"]["replicas"] == 3
    assert release.pod_ids() == pods
    caller.put("greeting", "hello")

    # Stopping all nodes keeps the membership, so the check allows it.
    release.upgrade(suspend=True)
    release.wait_until_stopped()
    release.upgrade(suspend=False)
    release.wait_for_members(voters=3)
    assert caller.get("greeting") == "hello"


def test_growing_the_volumes_restarts_no_pod(release):
    """Checks the Kubernetes objects. Resizing the file system is the storage driver's job."""
    namespace = release.namespace
    release.install(persistence={"size": "1Gi"})
    pods = release.pod_ids()
    with pytest.raises(CommandError, match="--cascade=orphan"):
        release.upgrade(persistence={"size": "2Gi"})

    patch = '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
    for pod in pods:
        namespace.kubectl("patch", "pvc", f"data-{pod}", f"--patch={patch}")
    namespace.kubectl("delete", "statefulset", "holdfast", "--cascade=orphan")
    release.upgrade(persistence={"size": "2Gi"})
    release.wait_for_rollout()
    [template] = namespace.get("statefulset", "holdfast")["spec"]["volumeClaimTemplates"]
    assert template["spec"]["resources"]["requests"]["storage"] == "2Gi"
    assert release.pod_ids() == pods
    release.wait_for_members(voters=3)
