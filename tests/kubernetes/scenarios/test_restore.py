"""The documented procedure that grows a default release into one with placement."""

from harness.caller import SERVICE, Caller
from harness.namespace import until
from harness.release import Release

VOLUME_MIB = 64
VALUE_BYTES = 64 << 10
KEYS = 1056
# curl expands the range into one request for each key.
RANGE = f"[1-{KEYS}]"

WRITE = """
    cd /scratch
    n=0
    while [ $((n += 1)) -le "$1" ]; do head -c "$2" /dev/urandom >$n; done
    sha256sum [0-9]* >sums
    curl --silent --show-error --fail --fail-early --header "$5" --upload-file "$3" "$4/v1/kv/big/"
"""
CHECK = """
    cd /scratch
    curl --silent --show-error --fail --fail-early --header "$3" --create-dirs --output 'read/#1' \\
        "$2/v1/kv/big/$1" && cd read && sha256sum -c ../sums
"""


def test_default_release_grows_beyond_one_volume(release: Release, caller: Caller) -> None:
    assert KEYS * VALUE_BYTES > VOLUME_MIB << 20
    namespace = release.namespace
    # The schedule does not fire during the test. A volume that is too small evicts, rather than refusing.
    backup = {"enabled": True, "schedule": "0 0 29 2 *", "size": "1Gi"}
    release.install(backup=backup, config={"policy_defaults": {"eviction": "all"}})
    caller.wait_for_service()
    caller.shell(WRITE, str(KEYS), str(VALUE_BYTES), RANGE, SERVICE, caller.authorization())
    namespace.kubectl("create", "job", "save", "--from=cronjob/holdfast-backup")
    release.wait_for_job("save")

    release.upgrade(suspend=True)
    namespace.kubectl("delete", "pvc", "--selector=app.kubernetes.io/instance=holdfast,app.kubernetes.io/name=holdfast")
    namespace.kubectl("delete", "statefulset", "holdfast")
    release.upgrade(
        restore={"snapshot": "latest.snap", "spread": True},
        replicaCount=9,
        persistence={"size": f"{VOLUME_MIB}Mi"},
        config={"cluster": {"shards": 10, "slot_rule": "redis", "replicas": 3}},
    )
    assert "warning" not in release.wait_for_job("holdfast-restore")
    release.upgrade(restore={"snapshot": ""}, suspend=False)
    release.wait_for_job("holdfast-load")
    until("the cluster is healthy", lambda: release.holdfast("cluster", "health"))
    assert all(len(shard["voters"]) >= 3 for shard in release.status()["per_shard"])
    release.upgrade(restore={"spread": False})
    release.wait_for_rollout()

    until("the restore resumes placement", lambda: not release.status()["placement"]["paused"])
    assert list(release.wait_for_placement(voters=9, replicas=3).values()) == [3] * 9
    claims = namespace.get("pvc", "--selector=app.kubernetes.io/name=holdfast")["items"]
    assert [claim["status"]["capacity"]["storage"] for claim in claims] == [f"{VOLUME_MIB}Mi"] * 9
    caller.put("greeting", "grown")
    assert caller.shell(CHECK, RANGE, SERVICE, caller.authorization()).count(": OK") == KEYS
