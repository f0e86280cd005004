"""The token that a new release generates, and that an open release can adopt."""

import json
import shlex

import pytest
from harness.caller import SERVICE, TOKEN_SECRET
from harness.namespace import CommandError, until
from harness.release import CHART, NAME

PROXY = "http://holdfast:8080"


def test_token_is_required_and_outlives_the_release(release, caller):
    namespace = release.namespace
    config = {
        "upstreams": {"own": {"http": {"url": "http://127.0.0.1:7402"}}},
        "proxies": {"own": {"listen": "[::]:8080", "upstream": "own"}},
    }
    release.install(replicaCount=1, config=config, probes={"type": "grpc"})
    caller.put("greeting", "hello")
    for url in (f"{SERVICE}/v1/kv/greeting", f"{SERVICE}/v1/cluster", f"{PROXY}/livez"):
        assert (caller.curl(url, anonymous=True)[0], caller.curl(url)[0]) == (401, 200), url
    admin = "http://holdfast-0.holdfast-headless:7402"
    assert caller.curl(f"{admin}/v1/kv/greeting", anonymous=True)[0] == 401
    assert caller.curl(f"{admin}/metrics", anonymous=True)[0] == 200

    [command] = (line for line in namespace.helm("get", "notes", NAME).splitlines() if "get secret" in line)
    token = namespace.kubectl(*shlex.split(command)[1:])
    assert len(token) == 64
    assert caller.authorization() == f"Authorization: Bearer {token}"
    assert namespace.get("roles")["items"] == []

    pods = release.pod_ids()
    release.upgrade_to(replicaCount=1, config=config, probes={"type": "grpc"})
    release.rollback(1)
    assert release.pod_ids() == pods
    namespace.helm("uninstall", NAME)
    release.wait_until_stopped()
    release.install(replicaCount=1)
    assert caller.get("greeting") == "hello"

    namespace.kubectl("delete", "secret", TOKEN_SECRET)
    release.upgrade()
    until("the node rejects the old token", lambda: caller.curl(f"{SERVICE}/v1/kv/greeting")[0] == 401)
    release.test()


def test_manifests_without_hooks_generate_the_token_once(release, caller):
    namespace = release.namespace

    def apply(**values):
        """Returns the log of the job that these values add."""
        before = namespace.kubectl("get", "jobs", "--output=name").split()
        stdin = json.dumps(release.defaults() | {"replicaCount": 1} | values)
        manifests = namespace.helm("template", NAME, str(CHART), "--values=-", "--no-hooks", stdin=stdin)
        namespace.kubectl("apply", "--filename=-", stdin=manifests)
        [job] = set(namespace.kubectl("get", "jobs", "--output=name").split()).difference(before)
        return release.wait_for_job(job.partition("/")[2])

    assert "has a new token" in apply()
    caller.put("greeting", "hello")
    assert caller.curl(f"{SERVICE}/v1/kv/greeting", anonymous=True)[0] == 401
    assert "already has a token" in apply(jobs={"podLabels": {"run": "second"}})
    assert caller.get("greeting") == "hello"

    account = f"--as=system:serviceaccount:{namespace.name}:holdfast-create-token"
    with pytest.raises(CommandError, match="forbidden"):
        namespace.kubectl("create", "secret", "generic", "other", account)


def test_open_release_adopts_the_token_without_a_failed_request(release, caller):
    release.install(token={"enabled": False})
    release.wait_for_members(voters=3)
    with pytest.raises(CommandError, match="would let anyone read and write all data"):
        release.upgrade(service={"type": "NodePort"})

    release.namespace.create("Secret", TOKEN_SECRET, stringData={"token": "a-token-of-the-operator"})
    with caller.traffic():
        release.upgrade(token={"enabled": True})
        release.wait_for_rollout()
        release.wait_for_members(voters=3)
    for pod in release.pod_ids():
        assert caller.curl(f"http://{pod}.holdfast-headless:7400/v1/kv/steady", anonymous=True)[0] == 401
