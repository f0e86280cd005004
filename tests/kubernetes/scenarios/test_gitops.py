"""Syncs with pruning, in which a revert is just another sync."""

import pytest
from harness.caller import SERVICE, Caller
from harness.gitops import Application, SyncRefusedError
from harness.release import Release


def test_pruning_sync_keeps_the_backups_and_the_restored_data(release: Release, caller: Caller) -> None:
    namespace, application = release.namespace, Application(release)
    # The schedule does not fire during the test.
    backup = {"enabled": True, "schedule": "0 0 29 2 *", "size": "1Gi"}
    application.sync(replicaCount=1, backup=backup)
    caller.put("greeting", "hello")
    assert caller.curl(f"{SERVICE}/v1/kv/greeting", anonymous=True)[0] == 401
    namespace.kubectl("create", "job", "save", "--from=cronjob/holdfast-backup")
    release.wait_for_job("save")

    application.sync(replicaCount=1, suspend=True)
    assert namespace.get("cronjobs")["items"] == []
    assert "deletionTimestamp" not in namespace.get("pvc", "holdfast-backup")["metadata"]

    namespace.kubectl("delete", "pvc", "data-holdfast-0")
    application.sync(replicaCount=1, restore={"snapshot": "latest.snap"})
    release.wait_for_job("holdfast-restore")
    application.sync(replicaCount=1)
    assert "already has a token" in release.wait_for_job("holdfast-create-token")
    assert "holdfast-restore" not in namespace.kubectl("get", "jobs", "--output=name")
    assert "deletionTimestamp" not in namespace.get("pvc", "data-holdfast-0")["metadata"]
    assert caller.get("greeting") == "hello"


def test_sync_deletes_no_voter_but_repairs_a_cluster_that_is_down(release: Release, caller: Caller) -> None:
    application = Application(release)
    values = {"persistence": {"retentionPolicy": {"whenScaled": "Delete"}}, "updateStrategy": {"type": "OnDelete"}}
    application.sync(**values)
    release.wait_for_members(voters=3)
    caller.put("greeting", "hello")
    with pytest.raises(SyncRefusedError, match="holdfast-1, holdfast-2; first run `holdfast member remove"):
        application.sync(**values, replicaCount=1)

    application.sync(**values, extraArgs=["--no-such-flag"])
    release.delete_pods(*release.pod_ids())
    for pod in ("holdfast-0", "holdfast-1", "holdfast-2"):
        release.wait_until_running(pod)
    with pytest.raises(SyncRefusedError, match="membership cannot be read"):
        application.sync(**values, replicaCount=1)

    application.sync(**values)
    release.delete_pods(*release.pod_ids())
    release.wait_for_members(voters=3)
    assert caller.get("greeting") == "hello"
