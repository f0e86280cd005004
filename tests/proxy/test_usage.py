"""Operators see what the cache saves an upstream, which keys are hot, and why a key is refreshed."""

import hashlib
import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from api import FRESH, Api, call, stored, until
from harness.holdfast import Node, cluster, under_test
from harness.resp import Connection

Start = Callable[..., list[Node]]


def holdfast(node: Node, *arguments: str, token: str = "") -> str:
    command = [under_test("holdfast"), "--endpoints", f"127.0.0.1:{node.client_port}", *arguments]
    environment = os.environ | ({"HOLDFAST_TOKEN": token} if token else {})
    return subprocess.check_output(command, text=True, timeout=60, env=environment)


def show(node: Node, upstream: str, token: str = "") -> Any:
    return json.loads(holdfast(node, "upstream", "show", upstream, "-o", "json", token=token))


def hot_keys(upstream: Any) -> list[str]:
    return [hot["key"] for hot in upstream["hot_keys"]]


def users(origin: Api, *policies: dict[str, object]) -> dict[str, object]:
    """Returns the settings for the upstream `users`, which serves `user/NAME` from `/user?NAME`."""
    origin.routes["/user"] = (200, FRESH, b"{}")
    return {
        "upstreams": {"users": {"http": {"url": origin.url + "/user?{1}"}}},
        "policies": [{"upstream": "users"} | policy for policy in (*policies, {"match": "user/*"})],
    }


def test_reads_of_all_nodes_and_protocols_count_once(start: Start, own_api: Api) -> None:
    nodes = start({"url": own_api.url}, nodes=3, **users(own_api))
    for node in nodes:
        assert call(node.client_port, "/v1/kv/user/hot").status == 200
        assert holdfast(node, "get", "user/hot", "--raw") == "{}"
        with Connection(node.resp_port) as redis:
            assert redis.pipeline([[b"GET", b"user/hot"]] * 7) == [b"{}"] * 7
            assert redis.call(b"MGET", b"user/hot", b"user/warm", b"plain") == [b"{}", b"{}", None]

    for node in nodes:
        shown = show(node, "users")
        usage, calls = shown["usage"], len(own_api.requests)
        assert sum(usage["reads"].values()) == 33
        assert set(usage["reads"]) == {"fresh", "miss"}
        assert (usage["fetches"], usage["calls"], usage["calls_saved"]) == ({"miss": calls}, calls, 33 - calls)
        assert hot_keys(shown) == ["user/hot", "user/warm"]
    assert sum(node.metric("upstream_reads_total", 'upstream="users"') for node in nodes) == 33
    assert f"33 reads, {calls} calls, {33 - calls} saved" in holdfast(nodes[0], "upstream", "show", "users")

    nodes[0].process.kill()
    assert show(nodes[-1], "users")["usage"]["nodes_missing"] == 1


def test_routed_reads_of_large_values_count_once(own_api: Api, tmp_path: Path) -> None:
    config = users(own_api) | {"policy_defaults": {"hard_timeout": "20s"}}
    value, keys = b"1" + b" " * 100_000, [f"user/{n}" for n in range(4)]
    own_api.routes["/user"] = (200, FRESH, value)
    with cluster(under_test(), tmp_path, config, nodes=4, shards=3, cluster_keys={"replicas": 3}) as nodes:
        until(lambda: sum(node.metric("replicas_held") for node in nodes) == 4 + 2 * 3)
        for node in nodes:
            assert [call(node.client_port, f"/v1/kv/{key}").body for key in keys] == [value] * 4
            with Connection(node.resp_port) as redis:
                assert redis.call(b"MGET", *map(str.encode, keys)) == [value] * 4
        assert sum(node.metric("reads_routed_total") for node in nodes) > 0
        assert sum(show(nodes[0], "users")["usage"]["reads"].values()) == 32


def test_proxy_saves_no_passed_call_and_lists_only_urls(start: Start, own_api: Api) -> None:
    [node] = start({"url": own_api.url}, proxy={"per_caller": True, "bypass": ["/live"]})
    own_api.routes["/live"] = own_api.routes["/me"] = (200, FRESH | {"Vary": "Accept"}, b"{}")
    for headers in ({}, {"Accept": "text/plain"}, {"Authorization": "token ada"}):
        assert [call(node.proxy_port, "/me", **headers).status for _ in range(4)] == [200] * 4
    assert [call(node.proxy_port, "/live", method).status for method in ("GET", "GET", "PUT")] == [200] * 3

    shown = show(node, "api")
    usage = shown["usage"]
    assert (sum(usage["reads"].values()), usage["reads"]["passed"]) == (14, 2)
    assert (usage["fetches"]["passed"], usage["fetches"]["write"]) == (2, 1)
    assert usage["calls"] == len(own_api.requests)
    assert usage["calls_saved"] == 12 - len(own_api.seen("/me")) > 0
    assert hot_keys(shown) == ["api/me"]


def test_hit_ratio_counts_every_read_of_a_proxy(start: Start, own_api: Api) -> None:
    follower, *_ = start({"url": own_api.url}, nodes=3, proxy={"bypass": ["/live"]})
    own_api.routes["/kept"] = own_api.routes["/live"] = (200, FRESH, b"{}")
    own_api.routes["/private"] = (200, {"Cache-Control": "no-store"}, b"{}")
    own_api.routes["/broken"] = (503, {}, b"{}")

    def counted(target: str, method: str = "GET", **headers: str) -> tuple[int, int]:
        def counts() -> tuple[int, int]:
            nodes = json.loads(call(follower.admin_port, "/v1/overview").body)["nodes"]
            return sum(node["usage"]["hits"] for node in nodes), sum(node["usage"]["misses"] for node in nodes)

        before = counts()
        for _ in range(3):
            call(follower.proxy_port, target, method, **headers)
        until(lambda: method == "PUT" or sum(counts()) >= sum(before) + 3)
        hits, misses = counts()
        return hits - before[0], misses - before[1]

    stored(follower.proxy_port, "/kept")
    assert counted("/kept") == counted("/kept", "HEAD") == (3, 0)
    assert counted("/private") == counted("/broken") == counted("/live") == counted("/kept", "PROPFIND") == (0, 3)
    assert counted("/kept", Cache_Control="no-store") == counted("/new", Cache_Control="only-if-cached") == (0, 3)
    assert counted("/kept", "PUT") == (0, 0)


def test_hot_keys_need_a_read_grant(start: Start, own_api: Api) -> None:
    grants = {"all": ["*"], "some": ["user/open*"], "none": []}
    clients = {
        name: {"token_sha256": [hashlib.sha256(name.encode()).hexdigest()], "read": read, "admin": True}
        for name, read in grants.items()
    }
    settings = users(own_api, {"match": "redacted/*", "redact_keys": True})
    nodes = start({"url": own_api.url}, nodes=3, auth={"clients": clients}, **settings)
    escape = "user/open\x1b[2J"
    for key in ["user/private", "user/private", escape, "redacted/key"]:
        holdfast(nodes[0], "get", key, token="all")

    for token, expected in {"all": ["user/private", escape], "some": [escape], "none": []}.items():
        for node in (nodes[0], nodes[-1]):
            shown = show(node, "users", token)
            assert (hot_keys(shown), sum(shown["usage"]["reads"].values())) == (expected, 4)
            overview = json.loads(call(node.admin_port, "/v1/overview", Authorization=f"Bearer {token}").body)
            assert hot_keys(overview["upstream_status"]["upstreams"][-1]) == expected
    assert r"user/open\u{1b}[2J" in holdfast(nodes[0], "upstream", "show", "users", token="all")
    assert "user/" not in holdfast(nodes[0], "upstream", "list", "-o", "json", token="all")
    assert b"user/private" not in call(nodes[0].admin_port, "/metrics").body


def test_inspect_on_a_follower_knows_the_reads_of_other_nodes(start: Start, own_api: Api) -> None:
    follower, _, leader = start(
        {"url": own_api.url}, nodes=3, **users(own_api, {"match": "user/7*", "refresh": "on_access"})
    )

    def inspect(node: Node) -> Any:
        return json.loads(call(node.client_port, "/v1/inspect/user/7").body)

    def is_known_as_read() -> bool:
        assert call(leader.client_port, "/v1/kv/user/7").status == 200
        inspected = inspect(follower)
        return inspected["state"] == "FRESH" and inspected["forecast"]["will_refresh"]

    until(is_known_as_read)
    inspected = inspect(follower)
    forecast = inspected["forecast"]
    assert forecast["from_leader"]
    assert forecast["reads_per_hour"] > 0
    assert forecast["reason"].endswith("the key was read since the last fetch")
    assert forecast["reason"] in inspected["why"]
    assert "read rate" in holdfast(follower, "inspect", "user/7")

    leader.freeze()
    forecast = inspect(follower)["forecast"]
    assert (forecast["from_leader"], forecast["will_refresh"]) == (False, False)
    assert "on one follower" in forecast["reason"]
