"""Responses stay warm, and the upstream's limits hold."""

import json
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import FRESH, Api, call, stored, until
from harness.holdfast import Node
from harness.process import restart

VARIED = {"Cache-Control": "max-age=1", "Vary": "X-Language"}


def test_concurrent_misses_share_a_fetch(api, ports):
    api.routes["/v1/slow"] = lambda _: time.sleep(0.5) or (200, FRESH, b"value")
    with ThreadPoolExecutor(30) as pool:
        assert set(pool.map(lambda port: call(port, "/slow").body, ports * 10)) == {b"value"}
    assert len(api.seen("/v1/slow")) == 1


@pytest.mark.parametrize(
    ("name", "failure"),
    [
        ("down", (503, FRESH, b"down")),
        ("rejected", (400, FRESH, b"bad")),
        ("reported", (200, FRESH, b'{"error": "quota"}')),
        ("login", (200, FRESH | {"Content-Type": "text/html"}, b"<form>")),
        ("maintenance", (200, {"Cache-Control": "no-store", "Content-Type": "text/html"}, b"<p>")),
        ("redirected", (302, {"Location": "/login"}, b"")),
        ("guarded", (404, {}, b"gone")),
    ],
)
def test_failure_keeps_the_last_good_response(api, port, name, failure):
    api.routes[f"/v1/{name}"] = (200, FRESH, b"good")
    stored(port, f"/{name}")
    api.routes[f"/v1/{name}"] = failure
    expected = failure[::2] if name in ("rejected", "redirected") else (200, b"good")
    for control in ("no-cache", "max-age=0"):
        assert call(port, f"/{name}", Cache_Control=control)[::2] == expected
    api.routes[f"/v1/{name}"] = (503, {}, b"down")
    assert call(port, f"/{name}", Cache_Control="max-age=0").body == b"good"
    assert call(port, f"/{name}").body == b"good"


def test_policy_keeps_every_variant_against_no_cache(api, port):
    api.routes["/v1/kept"] = lambda request: (200, VARIED, request.headers["X-Language"].encode())
    for language in ("de", "fr"):
        stored(port, "/kept", X_Language=language)
    api.routes["/v1/kept"] = (503, {}, b"down")
    for language in ("de", "fr"):
        assert call(port, "/kept", Cache_Control="no-cache", X_Language=language).body.decode() == language


@pytest.mark.parametrize("directive", ["must-revalidate", "proxy-revalidate", "no-cache", "s-maxage=1"])
def test_origin_can_forbid_stale_responses_without_a_fallback(start, own_api, directive):
    [node] = start({"url": own_api.url}, proxy={"fallback": "none"})
    own_api.routes["/strict"] = (200, {"Cache-Control": f"max-age=1, {directive}"}, b"good")
    assert call(node.proxy_port, "/strict").body == b"good"
    own_api.routes["/strict"] = None
    until(lambda: call(node.proxy_port, "/strict").status == 502)


def test_deleted_resource_is_not_served_stale(api, port):
    api.routes["/v1/deleted"] = (200, {"Cache-Control": "max-age=1"}, b"old")
    assert stored(port, "/deleted").body == b"old"
    del api.routes["/v1/deleted"]
    until(lambda: call(port, "/deleted").status == 404)


@pytest.mark.parametrize(("header", "tags", "tag"), [("Cache-Tag", "a, b", "b"), ("Surrogate-Key", "c d", "d")])
def test_origins_tags_invalidate(api, nodes, header, tags, tag):
    api.routes[f"/v1/tagged/{tag}"] = (200, FRESH | {header: tags}, b"old")
    stored(nodes[0].proxy_port, f"/tagged/{tag}")
    api.routes[f"/v1/tagged/{tag}"] = (200, FRESH, b"new")
    assert call(nodes[0].client_port, "/v1/invalidate", "POST", json.dumps({"tag": tag})).status < 300
    until(lambda: call(nodes[0].proxy_port, f"/tagged/{tag}").body == b"new")


def test_new_leader_refreshes_variants_and_a_restart_keeps_them(start, own_api, stack):
    nodes = start({"url": own_api.url}, nodes=3, policy_defaults={"refresh": "always"})
    target, version = "/long?" + "x" * 2000, "1"
    own_api.routes["/long"] = lambda request: (200, VARIED, (request.headers["X-Language"] + version).encode())

    def bodies(node, read=call, **headers):
        return [read(node.proxy_port, target, X_Language=language, **headers).body for language in ("de", "fr")]

    assert bodies(nodes[0], stored) == [b"de1", b"fr1"]
    nodes[2].freeze()
    version = "2"
    until(lambda: bodies(nodes[0], Cache_Control="only-if-cached") == [b"de2", b"fr2"])
    assert {request.target for request in own_api.requests} == {target}
    nodes[2].process.send_signal(signal.SIGCONT)
    until(lambda: all(bodies(node, Cache_Control="only-if-cached") == [b"de2", b"fr2"] for node in nodes))
    own_api.close()
    for node in restart(nodes, stack):
        node.wait_until_ready(node.is_writable)
        assert bodies(node) == [b"de2", b"fr2"]
        assert call(node.proxy_port, "/cold").status == 502


def test_failover_mode_fetches_variants(start, own_api):
    alone, *others = start({"url": own_api.url}, nodes=3, failover={"after": "2s"})
    own_api.routes["/a"] = lambda request: (200, VARIED | FRESH, request.headers["X-Language"].encode())
    for node in others:
        node.freeze()
    until(lambda: alone.metric("failover_active"))
    for language in ("de", "fr") * 2:
        assert call(alone.proxy_port, "/a", X_Language=language).body.decode() == language
    assert len(own_api.requests) == 2


def test_full_quota_still_serves(start, own_api):
    policy = {"match": "api/*", "max_bytes": "16KiB", "eviction": "never"}
    [node] = start({"url": own_api.url}, policies=[policy])
    own_api.routes["/a"] = lambda request: (200, FRESH, request.target.encode() * 1000)
    numbers = iter(range(1000))

    def is_refused():
        target = f"/a?{next(numbers)}"
        assert call(node.proxy_port, target).body == target.encode() * 1000
        return node.metric("commits_total", "unstored")

    until(is_refused)


def test_rate_limit_covers_requests_that_pass_through(start, own_api):
    nodes = start({"url": own_api.url}, nodes=3, upstream={"rate_limit": "3/h"})
    own_api.routes["/a"] = (200, FRESH, b"a")
    ports = [node.proxy_port for node in nodes]
    allowed = [call(ports[0], "/a"), call(ports[0], "/a", Cookie="a"), call(ports[1], "/a", "PUT")]
    assert [response.status for response in allowed] == [200] * 3
    assert call(ports[2], "/a", "PUT").status == 429
    assert len(own_api.requests) == 3


def test_only_the_upstreams_retry_after_holds_all_callers(start, own_api):
    [node] = start({"url": own_api.url}, upstream={"retry_after": "upstream"})
    own_api.routes["/a"] = (429, {"Retry-After": "600"}, b"slow down")
    assert call(node.proxy_port, "/a", Authorization="Bearer own").body == b"slow down"
    assert call(node.proxy_port, "/a").body == b"slow down"
    for method in ("GET", "PUT"):
        held = call(node.proxy_port, "/b", method)
        assert held.status == 503
        assert int(held.headers["Retry-After"]) > 500
    assert len(own_api.requests) == 2


@pytest.mark.parametrize("status", [403, 429])
def test_retry_after_key_delays_only_the_key(start: Callable[..., list[Node]], own_api: Api, status: int) -> None:
    [node] = start({"url": own_api.url}, upstream={"retry_after": "key"})
    own_api.routes["/a"] = (status, {"Retry-After": "600"}, b"slow down")
    own_api.routes["/b"] = (200, FRESH, b"b")
    assert [call(node.proxy_port, "/a", method).status for method in ("PUT", "GET")] == [status] * 2
    assert int(call(node.client_port, "/v1/kv/api/a").headers["Retry-After"]) > 100
    assert len(own_api.seen("/a")) == 2
    assert [call(node.proxy_port, "/b", method).status for method in ("GET", "PUT")] == [200] * 2


def test_reload_to_retry_after_key_lifts_a_hold(start: Callable[..., list[Node]], own_api: Api) -> None:
    [node] = start({"url": own_api.url}, upstream={"retry_after": "upstream"})
    own_api.routes["/a"] = (429, {"Retry-After": "600"}, b"slow down")
    own_api.routes["/b"] = (200, FRESH, b"b")
    assert [call(node.proxy_port, path).status for path in ("/a", "/b")] == [429, 503]
    path = node.data_dir.with_suffix(".yaml")
    path.write_text(path.read_text().replace('"retry_after": "upstream"', '"retry_after": "key"'))
    node.process.send_signal(signal.SIGHUP)
    until(lambda: call(node.proxy_port, "/b").status == 200)
