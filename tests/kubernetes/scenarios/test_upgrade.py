"""Rolling updates, under traffic from a caller that never retries."""

import json
import os
import re
import subprocess
import time
from pathlib import PurePosixPath

import pytest
from harness.caller import SERVICE
from harness.namespace import CommandError, until
from harness.release import CHART, ROOT, image_values

# Nodes check their files, and leaders the feature level, every few seconds.
RELOAD_SECONDS = 15


@pytest.fixture
def earlier_image():
    image = os.environ.get("HOLDFAST_EARLIER_IMAGE")
    assert image, "set HOLDFAST_EARLIER_IMAGE to an image of the latest release"
    return image


@pytest.fixture
def earlier_chart(tmp_path):
    commit = re.search(r"(?m)^commit=(\w+)$", (ROOT / ".ci/earlier").read_text())[1]
    archive = subprocess.check_output(["git", "archive", commit, "deploy/helm/holdfast"], cwd=ROOT)
    subprocess.run(["tar", "--extract", "--no-same-owner"], input=archive, cwd=tmp_path, check=True)
    return tmp_path / "deploy/helm/holdfast"


def test_rolling_update_fails_no_request(release, caller):
    release.install()
    release.wait_for_members(voters=3)
    before = release.pod_ids()
    with caller.traffic(), caller.pooled_traffic():
        release.upgrade(region="moved")
        release.wait_for_rollout()
        release.wait_for_members(voters=3)
    assert set(release.pod_ids().values()).isdisjoint(before.values())
    assert {node["region"] for node in release.status()["nodes"]} == {"moved"}


def test_upgrade_from_the_latest_release(release, caller, earlier_chart, earlier_image):
    learners = [{"region": "us", "replicaCount": 1}]
    release.install(earlier_chart, image=image_values(earlier_image), learners=learners)
    release.wait_for_members(voters=3, learners=1)
    members, before = release.member_ids(), release.pod_ids()
    with caller.traffic():
        release.upgrade_to(learners=learners)
        release.wait_for_rollout()
        release.wait_for_members(voters=3, learners=1)
    assert set(release.pod_ids().values()).isdisjoint(before.values())
    assert release.member_ids() == members
    assert caller.curl(f"{SERVICE}/v1/kv/steady", anonymous=True) == (200, "value")
    release.test()


@pytest.mark.long
def test_held_upgrade_rolls_back_to_the_latest_release(release, caller, earlier_chart, earlier_image):
    namespace, pods = release.namespace, ("holdfast-0", "holdfast-1", "holdfast-2")

    def levels():
        pages = (caller.curl(f"http://{pod}.holdfast-headless:7402/metrics")[1] for pod in pods)
        return {int(re.search(r"(?m)^holdfast_feature_level\S* (\d+)", page)[1]) for page in pages}

    def reported(field):
        return [node[field] for node in release.status()["nodes"]]

    def containers():
        return [namespace.get("pod", pod)["status"]["containerStatuses"][0] for pod in pods]

    def images():
        return [namespace.get("pod", pod)["spec"]["containers"][0]["image"] for pod in pods]

    def upgrade_with_hold():
        release.upgrade(image=release.defaults()["image"], config={"cluster": {"max_feature_level": held}})

    # A container that exits is not terminating, so only its probe takes it out of the Service.
    probes = {"readiness": {"periodSeconds": 1}}
    # The schedule does not fire during the test.
    backup = {"enabled": True, "schedule": "0 0 29 2 *", "size": "1Gi"}
    earlier = {"image": image_values(earlier_image), "resources": release.defaults()["resources"]}
    release.install(earlier_chart, **earlier, probes=probes, backup=backup)
    release.wait_for_members(voters=3)
    members = release.member_ids()

    with caller.traffic():
        [held] = levels()
        release.set_update_strategy(rollingUpdate={"partition": 2})
        upgrade_with_hold()
        until("holdfast-2 is upgraded", lambda: images() == [earlier_image, earlier_image, release.image])
        release.wait_until_available(3)
        [file] = namespace.get("configmap", "holdfast")["data"].keys() - {"holdfastd.yaml"}
        # The node's files, as an ephemeral container sees them.
        mounted = PurePosixPath("/proc/1/root") / "etc/holdfast"
        has_file = f"[ -e {mounted}/{file} ]"
        release.shell_in("holdfast-0", caller.image, f"until {has_file}; do sleep 1; done; kill 1", wait=False)
        until("the old container restarts", lambda: containers()[0]["restartCount"] and containers()[0]["ready"])
        release.wait_until_available(3)
        release.set_update_strategy(rollingUpdate={"partition": 0})
        release.wait_for_rollout()
        release.wait_for_members(voters=3)
        assert images() == [release.image] * 3

        caller.put("greeting", "held")
        namespace.kubectl("create", "job", "save", "--from=cronjob/holdfast-backup")
        release.wait_for_job("save")
        assert reported("max_feature_level") == [held] * 3

        # The worst order: all upgraded pods see the earlier ConfigMap before the first of them stops.
        release.set_update_strategy(rollingUpdate={"partition": 3})
        release.rollback(1)
        is_rolled_back = f"[ -e {mounted}/holdfastd.yaml ] && ! {has_file}"
        for pod in pods:
            release.shell_in(pod, caller.image, f"until {is_rolled_back}; do sleep 1; done")
        time.sleep(RELOAD_SECONDS)
        assert levels() == {held}
        release.set_update_strategy(rollingUpdate={"partition": 0})
        release.wait_for_rollout()
        release.wait_for_members(voters=3)
        assert images() == [earlier_image] * 3
    assert release.member_ids() == members
    assert caller.get("greeting") == "held"

    # The earlier release restores the backup that the new one took.
    copy = {"replicaCount": 1, "restore": {"snapshot": "latest.snap", "existingClaim": "holdfast-backup"}}
    values = json.dumps(release.defaults() | earlier | copy)
    namespace.helm("install", "copy", str(earlier_chart), "--values=-", stdin=values)
    release.wait_for_job("copy-holdfast-restore")
    namespace.helm("upgrade", "copy", str(earlier_chart), "--reuse-values", "--set=restore.snapshot=")
    assert caller.get("greeting", "http://copy-holdfast:7400") == "held"
    namespace.helm("uninstall", "copy")

    upgrade_with_hold()
    release.wait_for_rollout()
    release.wait_for_members(voters=3)
    assert release.status()["feature_level"] == held
    running = [container["containerID"] for container in containers()]
    namespace.helm("upgrade", "holdfast", str(CHART), "--reuse-values", "--set=config.cluster.max_feature_level=")
    until("the hold is lifted", lambda: reported("max_feature_level") == [None] * 3)
    until("the cluster has this release's level", lambda: levels() == set(reported("supported_feature_level")))
    assert [container["containerID"] for container in containers()] == running
    assert caller.get("greeting") == "held"


def test_configuration_typo_fails_the_upgrade_before_any_change(release):
    release.install()
    pods, config = release.pod_ids(), release.namespace.get("configmap", "holdfast")["data"]
    with pytest.raises(CommandError, match="holdfast-check-config"):
        release.upgrade(config={"policy_defaults": {"tttl": "2min"}})
    assert "tttl" in release.namespace.kubectl("logs", "job/holdfast-check-config")
    assert release.namespace.get("configmap", "holdfast")["data"] == config

    # The failed upgrade must not block the corrected one.
    release.upgrade(config={"policy_defaults": {"ttl": "2min"}})
    assert release.namespace.get("configmap", "holdfast")["data"] != config
    assert release.pod_ids() == pods
