"""A miss that times out reports an overload only if its leader is alive."""

import json
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import FRESH, Api, call, until
from harness.holdfast import Node

Start = Callable[..., list[Node]]
QUOTA = {"rate_limit": "600/min"}


def cluster(start: Start, origin: Api, limits: dict[str, str]) -> list[Node]:
    """Starts three nodes that also fetch the keys `src/*`, and returns them with the leader last."""
    origin.routes["/a"] = (200, FRESH, b"{}")
    return start(
        {"url": origin.url},
        nodes=3,
        upstream=limits,
        upstreams={"src": {"http": {"url": origin.url + "/a?{1}"}} | limits},
        policies=[{"match": "src/*", "upstream": "src"}],
        policy_defaults={"hard_timeout": "2s"},
    )


def rest_error(node: Node, key: str, **headers: str) -> str:
    return str(json.loads(call(node.client_port, f"/v1/kv/{key}", **headers).body)["reason"])


def redis_error(node: Node, key: str) -> str:
    with socket.create_connection(("127.0.0.1", node.resp_port), timeout=30) as connection:
        connection.sendall(f"GET {key}\r\n".encode())
        with connection.makefile() as replies:
            return replies.readline().split()[0]


@pytest.mark.parametrize(
    ("survivor", "limits", "proxy_status"),
    [(0, {}, 200), (0, QUOTA, 503), (2, QUOTA, 503)],
    ids=["follower", "follower-with-quota", "leader-with-quota"],
)
def test_miss_without_a_quorum_is_no_overload(
    start: Start, own_api: Api, survivor: int, limits: dict[str, str], proxy_status: int
) -> None:
    others = cluster(start, own_api, limits)
    node = others.pop(survivor)
    # These misses open a follower's streams to the leader.
    until(lambda: call(node.client_port, "/v1/kv/src/first").status == 200)
    until(lambda: call(node.proxy_port, "/a?first").status == 200)
    for other in others:
        other.freeze()
    with ThreadPoolExecutor(5) as pool:
        hurried = [pool.submit(rest_error, node, f"src/{it}", Holdfast_Timeout=it) for it in ("100ms", "300ms")]
        patient = pool.submit(rest_error, node, "src/rest")
        redis = pool.submit(redis_error, node, "src/redis")
        proxied = pool.submit(call, node.proxy_port, "/a?second")
    assert (patient.result(), redis.result(), proxied.result().status) == ("NO_LEADER", "-CLUSTERDOWN", proxy_status)
    assert {it.result() for it in hurried} <= {"DEADLINE", "NO_LEADER"}


def test_rate_limit_of_a_live_leader_is_an_overload(start: Start, own_api: Api) -> None:
    nodes = cluster(start, own_api, {"rate_limit": "1/h"})
    until(lambda: call(nodes[0].client_port, "/v1/kv/src/first").status == 200)
    for node in nodes:
        assert rest_error(node, "src/second", Holdfast_Timeout="700ms") == "OVERLOADED"
        assert redis_error(node, "src/second") == "-TRYAGAIN"
