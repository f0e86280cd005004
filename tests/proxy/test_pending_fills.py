"""A proxy responds before its fill is committed. No other request notices that, and no change of leader loses it."""

import itertools
import json
import os
import subprocess
import time

import pytest
from api import FRESH, call, until
from harness.holdfast import under_test
from harness.resp import Connection
from regions import Document, cached, leader_last

# A fill may arrive just as its group is committed, so one attempt need not meet a pending fill.
ROUNDS = 3
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def nodes(start_for_module):
    return start_for_module({}, nodes=3, proxy={"per_caller": True})


@pytest.fixture(params=["follower", "leader"])
def roles(request, nodes):
    """The node that serves a miss, and a follower that has no part in it."""
    third, follower, leader = leader_last(nodes)
    return (follower if request.param == "follower" else leader), third


def new_path(api, route=None):
    path = f"/pending/{next(NUMBERS)}/doc"
    api.routes[path] = route or Document()
    return path


def burst(api, node, count=2):
    """Misses new paths. Only the first fill after a pause is committed at once."""
    paths = [new_path(api) for _ in range(count)]
    assert {call(node.proxy_port, path).body for path in paths} == {b"first"}
    return paths


def pending_path(api, node, route=None, **headers):
    burst(api, node, 1)
    path = new_path(api, route)
    assert call(node.proxy_port, path, **headers).status == 200
    return path


def cli(node, *arguments):
    command = [under_test("holdfast"), *arguments, "-e", f"127.0.0.1:{node.client_port}", "--timeout", "20s"]
    return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout


def test_misses_share_log_entries(api, roles):
    node, third = roles
    before = third.metric("applied_index")
    began = time.monotonic()
    # These follow each other, so they can share an entry only if they do not wait for it.
    paths = burst(api, node, 60)
    seconds = time.monotonic() - began
    assert scan(third, paths[-1])
    # Fills are committed twice a second.
    assert third.metric("applied_index") - before <= 10 + 4 * seconds
    assert [len(api.seen(path)) for path in paths] == [1] * 60


def test_other_nodes_reuse_a_pending_fill(api, nodes, roles):
    for _ in range(ROUNDS):
        path = pending_path(api, roles[0])
        assert [call(node.proxy_port, path).body for node in nodes] == [b"first"] * 3
        assert len(api.seen(path)) == 1


def test_leader_reuses_a_response_that_was_expected_to_be_private(start, api):
    # The follower's caller waits this long for the commit.
    follower, _, leader = start({"url": api.url}, nodes=3, policy_defaults={"soft_timeout": "5s"})
    for _ in range(ROUNDS):
        path = new_path(api, (200, {"Cache-Control": "private"}, b"private"))
        assert call(follower.proxy_port, path).body == b"private"
        api.routes[path] = Document()
        assert [call(node.proxy_port, path).body for node in (follower, leader)] == [b"first"] * 2
        assert len(api.seen(path)) == 2


def test_reported_reads_do_not_refresh_pending_fills(start, own_api):
    follower, _, leader = start({"url": own_api.url}, nodes=3)
    paths = [f"/reported/{number}" for number in range(60)]
    for path in paths:
        own_api.routes[path] = (200, {"Cache-Control": "max-age=1"}, b"first")
        call(leader.proxy_port, path)
    time.sleep(2)
    before = leader.metric("flights_started_total")
    for path in paths:
        assert call(follower.proxy_port, path).body == b"first"
        # The follower reports its reads meanwhile.
        time.sleep(0.01)
    # A refresh for each report would double this.
    assert leader.metric("flights_started_total") - before < 1.3 * len(paths)


def rest_get(node, path, **headers):
    response = call(node.client_port, f"/v1/kv/api{path}", **headers)
    return response.status == 200 and int(response.headers["ETag"].strip('"')) > 0


def rest_cached_get(node, path):
    return rest_get(node, path, Cache_Control="only-if-cached")


def inspect(node, path):
    return json.loads(cli(node, "inspect", f"api{path}", "-o", "json"))["answer"]["stored"]


def scan(node, path):
    return f"api{path}".encode() in call(node.client_port, f"/v1/kv?prefix=api{path}&keys_only=true").body


def redis_exists(node, path):
    with Connection(node.resp_port) as redis:
        return redis.call(b"EXISTS", f"api{path}".encode()) == 1


@pytest.mark.parametrize("finds", [rest_get, rest_cached_get, cached, inspect, scan, redis_exists])
def test_third_node_finds_a_pending_fill(api, roles, finds):
    node, third = roles
    for _ in range(ROUNDS):
        path = pending_path(api, node)
        assert finds(third, path)
        assert len(api.seen(path)) == 1


def test_backoff_outlasts_the_commit_of_a_pending_fill(api, roles):
    node, _ = roles
    for _ in range(ROUNDS):
        path = pending_path(api, node, (200, {}, b"first"))
        api.routes[path] = (503, {}, b"down")
        assert call(node.proxy_port, path).body == b"first"
        # This read waits for the commit.
        assert call(node.proxy_port, path, Cache_Control="only-if-cached").body == b"first"
        assert call(node.proxy_port, path).body == b"first"
        assert len(api.seen(path)) == 2


def write(node, path):
    assert call(node.proxy_port, path, "PUT", b"second").status == 200


def delete(node, path):
    assert call(node.client_port, f"/v1/kv/api{path}", "DELETE").status < 300


def delete_prefix(node, path):
    assert call(node.client_port, f"/v1/kv?prefix=api{path}", "DELETE").status < 300


def invalidate(node, path):
    assert call(node.client_port, "/v1/invalidate", "POST", json.dumps({"key": f"api{path}"})).status < 300


def catch_up(nodes):
    """Waits until all nodes have applied what one of them has."""
    revision = max(node.metric("applied_revision") for node in nodes)
    until(lambda: all(node.metric("applied_revision") >= revision for node in nodes))


@pytest.mark.parametrize("change", [write, delete, delete_prefix, invalidate])
def test_pending_fill_hides_no_later_change(api, nodes, roles, change):
    node, third = roles
    paths = []
    for writer in nodes:
        # Without `must-revalidate`, an invalidated response could be served while it is refreshed.
        document = Document({"Cache-Control": "max-age=600, must-revalidate"})
        paths.append(path := pending_path(api, node, document))
        document.body = b"second"
        change(writer, path)
        if change != write:
            catch_up(nodes)
        assert call(node.proxy_port, path).body == b"second"
    assert all(scan(third, path) for path in paths)
    assert {call(reader.proxy_port, path).body for reader in nodes for path in paths} == {b"second"}


def test_read_after_a_reload_does_not_go_backwards(api, nodes, roles):
    node, _ = roles
    document = Document()
    path = pending_path(api, node, document)
    # The first reload replaces a pending fill, and the others a committed entry.
    for number in range(ROUNDS):
        document.body = b"%d" % number
        assert call(node.proxy_port, path, Cache_Control="no-cache").body == document.body
        assert call(node.proxy_port, path).body == document.body
        burst(api, node)
    catch_up(nodes)
    assert {call(reader.proxy_port, path).body for reader in nodes} == {document.body}


@pytest.mark.parametrize("size", [60_000, 70_000, 500_000])
def test_large_body_through_a_follower(api, nodes, size):
    body = os.urandom(size)
    follower = leader_last(nodes)[0]
    burst(api, follower)
    path = new_path(api, Document(body=body))
    assert all(call(node.proxy_port, path).body == body for node in [follower, follower, *nodes])
    assert len(api.seen(path)) == 1


def test_pending_variants_stay_apart(api, nodes, roles):
    def route(request):
        return 200, FRESH | {"Vary": "Accept-Language"}, request.headers["Accept-Language"].encode()

    path = pending_path(api, roles[0], route, Accept_Language="de")
    for node, language in itertools.product([roles[0], *nodes], ["en", "de", "fr"]):
        assert call(node.proxy_port, path, Accept_Language=language).body.decode() == language
    assert len(api.seen(path)) == 3


def test_pending_fill_serves_only_its_caller(api, nodes, roles):
    def route(request):
        return 200, {"Cache-Control": "private, max-age=600"}, request.headers.get("Authorization", "none").encode()

    path = pending_path(api, roles[0], route, Authorization="token ada")
    for node, token in itertools.product([roles[0], *nodes], ["token bob", "token ada"]):
        assert call(node.proxy_port, path, Authorization=token).body.decode() == token
    assert len(api.seen(path)) == 2
    assert call(roles[0].proxy_port, path).body == b"none"


def test_backup_has_pending_fills(api, nodes, tmp_path):
    third, follower, _ = leader_last(nodes)
    backup = tmp_path / "backup.snap"
    assert scan(third, pending_path(api, follower))
    revision = third.metric("applied_revision")
    for _ in range(ROUNDS):
        revision += len(burst(api, follower))
        cli(third, "snapshot", "save", backup)
        [shard] = json.loads(cli(third, "snapshot", "status", backup, "-o", "json"))["shards"]
        assert shard["revision"] >= revision


def test_leader_transfer_loses_no_fill(api, nodes):
    third, _, leader = leader_last(nodes)
    paths = burst(api, leader, 5)
    cli(third, "cluster", "transfer-leader", third.name)
    assert leader_last(nodes)[-1] != leader
    assert all(cached(third, path) for path in paths)
    assert [len(api.seen(path)) for path in paths] == [1] * 5


def test_graceful_shutdown_loses_no_fill(start, own_api):
    *survivors, leader = start({"url": own_api.url}, nodes=3)
    paths = burst(own_api, leader, 5)
    leader.process.terminate()
    assert leader.process.wait(60) == 0
    until(lambda: all(cached(node, path) for node in survivors for path in paths))
    assert len(own_api.requests) == 5


def test_served_responses_outlive_a_killed_leader(start, own_api):
    third, follower, leader = start({"url": own_api.url}, nodes=3)
    # Nothing but time commits these.
    revision = third.metric("applied_revision")
    paths = burst(own_api, leader, 5)
    until(lambda: third.metric("applied_revision") >= revision + 5)
    # Only the follower and the leader have these.
    paths += burst(own_api, follower, 5)
    leader.process.kill()
    until(lambda: all(scan(third, path) for path in paths))
    assert {call(node.proxy_port, path).body for node in (follower, third) for path in paths} == {b"first"}
    assert len(own_api.requests) == 10
