"""A read passes through where the log or the shared fetch cannot serve it, and still survives an outage."""

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import FRESH, call, stored, until

DOWN = (503, {}, b"down")
NO_STORE = {"Cache-Control": "no-store"}
GOOD = b'{"data": {"a": 1}}'


@pytest.fixture
def lose_quorum(stack):
    def freeze(followers):
        for node in followers:
            node.freeze()
            stack.callback(node.process.send_signal, signal.SIGCONT)

    return freeze


def fill_refresh_slots(node, api, stack):
    """Takes all of the default slots that a refresh can get, for three seconds."""
    targets = [f"/slow?n={number}" for number in range(24)]
    api.routes["/slow"] = (200, FRESH, b"slow")
    for target in targets:
        stored(node.proxy_port, target)
    api.routes["/slow"] = lambda _: time.sleep(3) or (200, FRESH, b"slow")
    readers = stack.enter_context(ThreadPoolExecutor(len(targets)))
    for target in targets:
        readers.submit(call, node.proxy_port, target, Cache_Control="no-cache")
    until(lambda: len(api.seen("/slow")) >= 2 * len(targets))


def test_leader_relays_a_rejection_that_it_has_not_committed(start, own_api, lose_quorum):
    *followers, leader = start({"url": own_api.url}, proxy={"fallback": "all"}, nodes=3)
    own_api.routes["/a"] = (200, {"Cache-Control": "no-cache"}, b"good")
    stored(leader.proxy_port, "/a")
    own_api.routes["/a"] = (400, {}, b"")
    lose_quorum(followers)
    assert [call(leader.proxy_port, "/a").status for _ in range(5)] == [400] * 5


def test_response_that_an_uncommitted_write_made_stale_serves_an_outage(start, own_api, lose_quorum):
    *followers, leader = start({"url": own_api.url}, proxy={"fallback": "all"}, nodes=3)
    own_api.routes["/list"] = (200, FRESH, b"old")
    for page in (1, 2):
        stored(leader.proxy_port, f"/list?page={page}")
    lose_quorum(followers)
    own_api.routes["/list"] = (200, FRESH, b"new")
    assert call(leader.proxy_port, "/list", "POST", b"").status == 200
    assert call(leader.proxy_port, "/list?page=1").body == b"new"
    own_api.routes["/list"] = DOWN
    assert call(leader.proxy_port, "/list?page=1").body == b"new"
    response = call(leader.proxy_port, "/list?page=2")
    assert response.body == b"old"
    assert "STALE_ON_ERROR" in response.headers["Cache-Status"]


@pytest.mark.parametrize("body", [[b'{"data":', None], b'{"errors": [{"message": "Internal"}]}'], ids=["cut", "errors"])
def test_copy_replaces_a_failed_body_that_passes_through(start, own_api, body):
    proxy = {"fallback": "all", "graphql": ["/graphql"]}
    [node] = start({"url": own_api.url}, proxy=proxy, policy_defaults={"min_refresh_interval": "1m"})
    target = "/graphql?extensions=hash"
    own_api.routes["/graphql"] = (200, NO_STORE, GOOD)
    call(node.proxy_port, target)
    until(lambda: node.metric("memory_entries") == 1)
    assert "bypass" in call(node.proxy_port, target).headers["Cache-Status"]
    own_api.routes["/graphql"] = (200, NO_STORE, body)
    assert call(node.proxy_port, target).body == GOOD


@pytest.mark.parametrize("failure", [DOWN, (200, NO_STORE, [b'{"data":', None])], ids=["status", "cut"])
@pytest.mark.parametrize("path", ["/a", "/graphql"])
def test_copy_serves_an_outage_that_begins_during_its_commit(start, own_api, lose_quorum, path, failure):
    settings = {"proxy": {"fallback": "all", "graphql": ["/graphql"]}, "policy_defaults": {"soft_timeout": "10s"}}
    *followers, leader = start({"url": own_api.url}, nodes=3, **settings)

    def respond(_):
        if len(own_api.requests) > 1:
            return failure
        lose_quorum(followers)
        for node in followers:
            threading.Timer(0.2, node.process.send_signal, [signal.SIGCONT]).start()
        return 200, NO_STORE, GOOD

    own_api.routes[path] = respond
    assert [call(leader.proxy_port, f"{path}?extensions=hash").body for _ in range(2)] == [GOOD] * 2
    assert len(own_api.requests) == 2


def test_failed_variant_does_not_get_the_copy_of_a_fetch_that_it_joined(start, own_api, stack):
    [node] = start({"url": own_api.url}, proxy={"fallback": "all"})
    good = (200, NO_STORE | {"Vary": "X-Shop"}, b"a")
    own_api.routes["/a"] = lambda request: DOWN if request.headers["X-Shop"] == "b" else time.sleep(0.5) or good
    first = stack.enter_context(ThreadPoolExecutor(1)).submit(call, node.proxy_port, "/a", X_Shop="a")
    until(lambda: own_api.requests)
    assert call(node.proxy_port, "/a", X_Shop="b").body == b"down"
    assert first.result().body == b"a"


def test_response_that_follows_a_hang_is_stored(start, own_api):
    [node] = start({"url": own_api.url}, upstream={"fetch_timeout": None}, policy_defaults={"hard_timeout": None})
    own_api.routes["/a"] = lambda _: time.sleep(5 * (len(own_api.requests) == 1)) or (200, FRESH, b"good")
    assert call(node.proxy_port, "/a").body == b"good"
    until(lambda: call(node.proxy_port, "/a", Cache_Control="only-if-cached").body == b"good")


def test_dropped_request_of_one_tenant_fails_no_other(start, own_api):
    settings = {"proxy": {"vary_headers": []}, "policy_defaults": {"error_ttl": "1m"}}
    follower, *_ = start({"url": own_api.url}, nodes=3, **settings)
    own_api.routes["/a"] = lambda request: (200, {}, b"good") if request.headers["X-Shop"] == "b" else None
    assert call(follower.proxy_port, "/a", X_Shop="a").status == 502
    calls = len(own_api.requests)
    assert call(follower.proxy_port, "/a", X_Shop="a").status == 502
    assert len(own_api.requests) == calls
    assert call(follower.proxy_port, "/a", X_Shop="b").body == b"good"


def test_writer_waits_for_a_slow_origin_without_a_quorum(start, own_api, lose_quorum):
    settings = {"proxy": {"fallback": "all"}, "policy_defaults": {"hard_timeout": None}}
    *followers, leader = start({"url": own_api.url}, nodes=3, **settings)
    own_api.routes["/list"] = (200, FRESH, b"old")
    stored(leader.proxy_port, "/list?page=1")
    lose_quorum(followers)
    own_api.routes["/list"] = lambda request: time.sleep(5 * (request.method == "GET")) or (200, FRESH, b"new")
    assert call(leader.proxy_port, "/list", "POST", b"").status == 200
    assert call(leader.proxy_port, "/list?page=1").body == b"new"


@pytest.mark.parametrize("headers", [FRESH, NO_STORE], ids=["response", "copy"])
def test_time_in_the_fetch_queue_is_no_outage(start, own_api, stack, headers):
    settings = {"proxy": {"fallback": "all"}, "policy_defaults": {"hard_timeout": None}}
    [node] = start({"url": own_api.url}, upstream={"fetch_timeout": None}, **settings)
    own_api.routes["/list"] = (200, headers, b"old")
    call(node.proxy_port, "/list?page=1")
    own_api.routes["/list"] = lambda request: time.sleep(2.5 * (request.method == "GET")) or (200, headers, b"new")
    fill_refresh_slots(node, own_api, stack)
    assert call(node.proxy_port, "/list", "POST", b"").status == 200
    assert call(node.proxy_port, "/list?page=1").body == b"new"


def test_old_failure_does_not_excuse_a_queued_refresh(start, own_api, stack):
    policy = {"hard_timeout": None, "refresh": "never", "stale_while_revalidate": "0s"}
    [node] = start({"url": own_api.url}, upstream={"fetch_timeout": None}, policy_defaults=policy)
    own_api.routes["/a"] = (200, {"Cache-Control": "max-age=1"}, b"old")
    stored(node.proxy_port, "/a")
    own_api.routes["/a"] = DOWN
    until(lambda: call(node.proxy_port, "/a").body == b"old" and len(own_api.seen("/a")) > 1)
    own_api.routes["/a"] = (200, FRESH, b"new")
    # The manual allows the old response for this long after a failure.
    time.sleep(10)
    fill_refresh_slots(node, own_api, stack)
    assert call(node.proxy_port, "/a").body == b"new"


def test_variant_that_joins_the_first_fetch_gets_a_copy(start, own_api, stack):
    [node] = start({"url": own_api.url}, proxy={"fallback": "all"})

    def read(shop):
        return call(node.proxy_port, "/a", X_Shop=shop).body

    headers = NO_STORE | {"Vary": "X-Shop"}
    own_api.routes["/a"] = lambda request: time.sleep(0.5) or (200, headers, request.headers["X-Shop"].encode())
    assert list(stack.enter_context(ThreadPoolExecutor(2)).map(read, "ab")) == [b"a", b"b"]
    until(lambda: node.metric("memory_entries") == 2)
    own_api.routes["/a"] = DOWN
    assert [read(shop) for shop in "ab"] == [b"a", b"b"]


def test_no_fetch_follows_a_pass_under_a_limit(start, own_api, stack):
    [node] = start({"url": own_api.url}, proxy={"fallback": "all"}, upstream={"max_concurrent": 8})
    headers = NO_STORE | {"Vary": "X-Shop"}
    own_api.routes["/a"] = lambda request: time.sleep(0.5) or (200, headers, request.headers["X-Shop"].encode())
    readers = stack.enter_context(ThreadPoolExecutor(2))
    assert list(readers.map(lambda shop: call(node.proxy_port, "/a", X_Shop=shop).body, "ab")) == [b"a", b"b"]
    # Such a fetch would start after a second.
    time.sleep(2)
    assert len(own_api.seen("/a")) == 2
