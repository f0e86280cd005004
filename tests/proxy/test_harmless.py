"""The proxy adds no outage, no leak and no alarm of its own."""

import base64
import hashlib
import http.client
import threading
import time
from contextlib import closing

import pytest
from api import FRESH, call, reload, stored, until


def test_reads_pass_through_without_a_quorum(start, own_api):
    alone, *others = start({"url": own_api.url}, proxy={"fallback": "all"}, nodes=3)
    kinds = {"/no-cache": {"Cache-Control": "no-cache"}, "/private": {"Cache-Control": "private"}}
    for path, headers in kinds.items():
        own_api.routes[path] = (200, headers, b"old")
        call(alone.proxy_port, path)
        until(
            lambda path=path: call(alone.client_port, f"/v1/kv/api{path}", Cache_Control="only-if-cached").status == 200
        )
    for node in others:
        node.freeze()
    until(lambda: not alone.is_writable())
    time.sleep(2)
    for path, headers in (kinds | {"/new": FRESH}).items():
        own_api.routes[path] = (200, headers, b"new")
        assert call(alone.proxy_port, path).body == b"new", path
    own_api.close()
    assert [call(alone.proxy_port, path).body for path in kinds] == [b"new", b"new"]
    assert call(alone.proxy_port, "/unread").status == 502


def test_slow_body_streams_but_does_not_replace_a_good_one(start, own_api):
    def lines():
        for number in range(3):
            yield b"%d\n" % number
            time.sleep(1)

    timeouts = {"upstream": {"fetch_timeout": "2s"}, "policy_defaults": {"hard_timeout": "2s"}}
    [node] = start({"url": own_api.url}, **timeouts)
    own_api.routes["/good"] = (200, FRESH, b"good")
    stored(node.proxy_port, "/good")
    own_api.routes["/watch"] = own_api.routes["/good"] = lambda _: (200, {}, lines())
    assert [call(node.proxy_port, "/watch").body for _ in range(2)] == [b"0\n1\n2\n"] * 2
    assert len(own_api.seen("/watch")) == 2
    assert call(node.proxy_port, "/good", Cache_Control="max-age=0").body == b"good"


def test_idle_streams_hold_no_buffers(start, own_api, stack):
    def events():
        yield b"x" * 40_000
        done.wait()
        yield b"."

    done = threading.Event()
    stack.callback(done.set)
    [node] = start({"url": own_api.url}, memory={"limit": "512MiB"})
    own_api.routes["/chat"] = lambda _: (200, {"Content-Type": "text/event-stream"}, events())
    own_api.routes["/document"] = (200, {}, b"x" * 100_000)
    streams = []
    for _ in range(40):
        connection = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", node.proxy_port, timeout=20)))
        connection.request("POST", "/chat", b"{}")
        streams.append(connection.getresponse())
        assert len(streams[-1].read(40_000)) == 40_000
    assert len(call(node.proxy_port, "/document", Cookie="own").body) == 100_000
    done.set()
    assert {stream.read() for stream in streams} == {b"."}


def test_newly_listed_credential_is_forgotten(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/me"] = lambda request: (200, FRESH, f"data of {request.headers['X-Member']}".encode())
    for target in ("/me", "/me?unread", "/me?member=first"):
        stored(node.proxy_port, target, **({} if "=" in target else {"X_Member": "first"}))
    stored(node.proxy_port, "/me?kept")
    reload(node, credential_headers=["x-member"], credential_parameters=["member"])
    assert call(node.proxy_port, "/me").body == b"data of None"

    def keys():
        return call(node.client_port, "/v1/kv?prefix=api/me").body

    until(lambda: b"unread" not in keys() and b"member" not in keys())
    assert b"kept" in keys()
    assert len(own_api.seen("/me")) == 5


def test_error_with_no_store_goes_to_one_caller(api, ports):
    api.routes["/v1/trace"] = lambda request: (500, {"Cache-Control": "no-store"}, request.headers["X-Trace"].encode())
    assert call(ports[0], "/trace", X_Trace="first")[::2] == (500, b"first")
    for port in ports:
        response = call(port, "/trace", X_Trace="second")
        assert (response.status, b"first" in response.body) == (500, False)


def test_relayed_client_error_is_not_a_failure(start, own_api):
    [node] = start({"url": own_api.url})
    for status in (400, 403, 422, 429):
        own_api.routes[f"/{status}"] = (status, {}, b"no")
    for status in (400, 403, 422):
        assert [call(node.proxy_port, f"/{status}", method).status for method in ("GET", "PUT")] == [status] * 2
    assert node.metric("upstream_calls_total", "caller_error") == 6
    assert not any(node.samples("requests_total", "UNAVAILABLE") + node.samples("upstream_failing"))
    assert call(node.proxy_port, "/429").status == 429
    assert node.metric("upstream_calls_total", '"429"') == node.metric("requests_total", "UNAVAILABLE") == 1


def test_single_dot_is_resolved(api, port):
    api.routes["/v1/repo/Packages"] = (200, FRESH, b"index")
    assert [call(port, target).body for target in ("/repo/./Packages", "/./repo/Packages")] == [b"index"] * 2
    assert len(api.seen("/v1/repo/Packages")) == 1


def test_ignored_parameters_share_an_entry_and_bypassed_paths_have_none(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"ignore_parameters": ["utm_*", "_"], "bypass": ["/live/*"]})
    own_api.routes["/page"] = own_api.routes["/live/now"] = (200, FRESH, b"")
    for target in ("/page?utm_source=a&id=1", "/page?id=1", "/page?id=1&_=17", "/live/now?_=1", "/live/now?_=1"):
        assert call(node.proxy_port, target).status == 200
    call(node.proxy_port, "/page?id=1&utm_medium=b", "PUT")
    call(node.proxy_port, "/page?id=1")
    expected = ["/page?id=1", "/live/now?_=1", "/live/now?_=1", "/page?id=1&utm_medium=b", "/page?id=1"]
    assert [request.target for request in own_api.requests] == expected


@pytest.mark.parametrize("form", ["query", "password", "user"])
def test_holdfast_token_is_never_forwarded(start, own_api, form):
    token = "t" * 40
    client = {"token_sha256": [hashlib.sha256(token.encode()).hexdigest()], "read": ["api/*"]}
    [node] = start({"url": own_api.url}, auth={"clients": {"reader": client}})
    own_api.routes["/a"] = (200, FRESH, b"a")
    pair = {"password": f"user:{token}", "user": f"{token}:"}.get(form)
    headers = {"Authorization": "Basic " + base64.b64encode(pair.encode()).decode()} if pair else {}
    assert call(node.proxy_port, "/a" if pair else f"/a?api_key={token}", **headers).status == 200
    assert [(request.target, request.headers["Authorization"]) for request in own_api.requests] == [("/a", None)]
