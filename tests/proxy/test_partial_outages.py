"""Only an outage is a failure, and only for the requests that it hits."""

import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import FRESH, NEVER, call, stored, until

DOWN = (503, {}, b"down")
BRIEF = {"Cache-Control": "max-age=1"}
# The default timeouts, and a breaker that refuses misses too, because it is set.
DEFAULTS = {"upstream": {"breaker": {}, "fetch_timeout": None}, "policy_defaults": {"hard_timeout": None}}


@pytest.fixture(scope="module")
def nodes(start_for_module):
    # With a list, requests that differ in other headers share a key, and can disturb each other.
    proxy = {"fallback": "all", "vary_headers": [], "graphql": ["/graphql/*"]}
    # The interval lets a brief response expire, so that a caller's request causes the fetch.
    policy = {"stale_while_revalidate": "0s", "min_refresh_interval": "1s"}
    return start_for_module({}, proxy=proxy, policy_defaults=policy, nodes=3)


@pytest.mark.parametrize(
    ("broken", "healthy"),
    [(("/reviews", {}), ("/products", {})), (("/a", {"Authorization": "ada"}), ("/a", {"Authorization": "bob"}))],
    ids=["endpoint", "account"],
)
def test_broken_part_is_spared_and_refuses_nothing_else(start, own_api, broken, healthy):
    follower, *_ = start({"url": own_api.url}, proxy={"per_caller": True}, nodes=3, **DEFAULTS)
    port, numbers = follower.proxy_port, iter(range(10_000))
    own_api.routes["/reviews"] = (500, {}, b"")
    own_api.routes["/products"] = (200, FRESH, b"")
    own_api.routes["/a"] = lambda request: (500 if request.headers["Authorization"] == "ada" else 200, FRESH, b"")

    def status(part, method="GET"):
        return call(port, f"{part[0]}?{next(numbers)}", method, **part[1]).status

    for _ in range(10):
        until(lambda: status(broken) == 503)
        assert [status(healthy), status(healthy, "POST")] == [200, 200]


@pytest.mark.parametrize("part", ["id", "endpoint", "account"])
def test_many_broken_parts_refuse_no_healthy_one(start, own_api, part):
    follower, *_ = start({"url": own_api.url}, proxy={"per_caller": True}, nodes=3, **DEFAULTS)
    for number in range(1, 200):
        path = {"id": f"/items/{number}", "endpoint": f"/{number}/7", "account": "/me"}[part]
        headers = {"Authorization": str(number)} if part == "account" else {}
        is_healthy = number % 5 == 0
        own_api.routes[path] = (200, FRESH, b"") if is_healthy else (500, {}, b"")
        statuses = {call(follower.proxy_port, path, method, **headers).status for method in ("GET", "POST")}
        assert statuses == {200} or not is_healthy, number


def test_whole_outage_is_spared(start, own_api):
    follower, *_ = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    for number in range(300):
        own_api.routes[f"/{number % 7}/{number}"] = DOWN
        assert call(follower.proxy_port, f"/{number % 7}/{number}", "GET" if number % 5 else "PUT").status == 503
    assert 20 <= len(own_api.requests) < 100


def test_long_polls_succeed_and_refuse_nothing(start, own_api):
    [node] = start({"url": own_api.url}, **DEFAULTS)
    own_api.routes["/kv"] = lambda request: time.sleep(5 * ("wait" in request.target)) or (200, {}, b"")
    with ThreadPoolExecutor(60) as pool:
        polls = [pool.submit(call, node.proxy_port, f"/kv?after={number}&wait") for number in range(60)]
        until(lambda: len(own_api.requests) == 60)
        assert [call(node.proxy_port, "/kv", method).status for method in ("GET", "PUT")] == [200] * 2
        assert {poll.result().status for poll in polls} == {200}
    before = len(own_api.requests)
    assert call(node.proxy_port, "/kv?after=next&wait").status == 200
    assert len(own_api.requests) == before + 1


def test_explicit_timeout_holds(start, own_api, hang):
    [node] = start({"url": own_api.url}, upstream={"fetch_timeout": NEVER}, policy_defaults={"hard_timeout": "1s"})
    own_api.routes["/slow"] = hang
    assert call(node.proxy_port, "/slow").status == 504
    assert len(own_api.requests) == 1


@pytest.mark.parametrize("control", ["max-age=1", "s-maxage=1", "no-store"])
def test_only_the_first_readers_wait_for_a_hanging_origin(start, own_api, hang, control):
    timeouts = {"hard_timeout": "3s", "stale_while_revalidate": "0s", "refresh": "never"}
    settings = {"proxy": {"fallback": "all"}, "upstream": {"fetch_timeout": NEVER}, "policy_defaults": timeouts}
    nodes = start({"url": own_api.url}, nodes=3, **settings)
    port, targets = nodes[0].proxy_port, [f"/issues?page={page}" for page in range(10)]
    own_api.routes["/issues"] = lambda request: (200, {"Cache-Control": control}, request.target.encode())
    for target in targets:
        call(port, target)
    time.sleep(2)
    own_api.routes["/issues"] = hang
    for target in targets[:3]:
        began = time.monotonic()
        assert call(port, target).body == target.encode()
        assert time.monotonic() - began >= 3
    # From here on, a reader that waited in full would get no response in time.
    for node in nodes:
        before, path = node.metric("config_reloads_total"), node.data_dir.with_suffix(".yaml")
        path.write_text(path.read_text().replace('"3s"', f'"{NEVER}"'))
        node.process.send_signal(signal.SIGHUP)
        until(lambda node=node, before=before: node.metric("config_reloads_total") > before)
        assert node.metric("config_reload_failed") == 0
    for target in targets[3:]:
        assert call(port, target).body == target.encode()


def test_id_that_works_is_fetched_after_others_have_hung(start, own_api, hang):
    policy = {"hard_timeout": "2s", "stale_while_revalidate": "0s", "refresh": "never"}
    [node] = start({"url": own_api.url}, upstream={"fetch_timeout": NEVER}, policy_defaults=policy)
    *broken, working = [f"/users/{number}" for number in range(4)]
    for path in broken:
        own_api.routes[path] = (200, BRIEF, b"old")
        call(node.proxy_port, path)
        own_api.routes[path] = hang
    own_api.routes[working] = lambda _: time.sleep(0.5) or (200, BRIEF, b"old")
    call(node.proxy_port, working)
    own_api.routes[working] = (200, BRIEF, b"new")
    time.sleep(2)
    with ThreadPoolExecutor() as pool:
        assert set(pool.map(lambda path: call(node.proxy_port, path).body, broken)) == {b"old"}
    assert call(node.proxy_port, working).body == b"new"


@pytest.mark.parametrize("status", [302, 400, 401, 409])
def test_working_origins_answer_is_relayed_and_the_response_stays(api, ports, status):
    path = f"/changed/{status}"
    api.routes[path] = (200, BRIEF, b"good")
    stored(ports[0], path)
    api.routes[path] = (status, {}, b"answer")
    until(lambda: call(ports[0], path).status == status)
    assert [call(port, path)[::2] for port in ports * 2] == [(status, b"answer")] * 6
    api.routes[path] = DOWN
    assert [call(port, path).body for port in ports] == [b"good"] * 3


def test_bad_request_does_not_age_other_callers_responses(api, port):
    api.routes["/rates"] = lambda sent: (400 if sent.headers["X-Version"] else 200, BRIEF, b"%d" % len(api.requests))
    old = stored(port, "/rates").body
    until(lambda: call(port, "/rates", X_Version="retired").status == 400)
    response = call(port, "/rates")
    assert (response.status, int(response.body)) == (200, len(api.requests))
    assert response.body != old


@pytest.mark.parametrize("header", [{"X-RateLimit-Remaining": "0"}, {"Retry-After": "1"}])
def test_throttling_403_is_an_outage(api, port, header):
    path = f"/throttled/{next(iter(header))}"
    api.routes[path] = (200, BRIEF, b"good")
    stored(port, path, Authorization="own")
    api.routes[path] = (403, header, b"slow down")
    until(lambda: call(port, path, Authorization="own").body == b"good" and len(api.seen(path)) > 3)
    assert call(port, path, Authorization="other")[::2] == (403, b"slow down")


@pytest.mark.parametrize(
    ("name", "status", "body", "is_relayed"),
    [
        ("deleted", 200, {"data": {"a": None}, "errors": [{"type": "NOT_FOUND"}]}, True),
        ("forgotten", 200, {"errors": [{"message": "PersistedQueryNotFound"}]}, True),
        ("refused", 400, {"errors": [{"extensions": {"code": "PERSISTED_QUERY_NOT_FOUND"}}]}, True),
        ("notice", 200, {"message": "Back soon"}, False),
    ],
)
def test_graphql_not_found_is_an_answer_but_a_notice_is_not(start, own_api, name, status, body, is_relayed):
    [node] = start({"url": own_api.url}, proxy={"graphql": ["/graphql"]})
    good, target = b'{"data": {"a": 1}}', f"/graphql?extensions={name}"
    own_api.routes["/graphql"] = (200, BRIEF, good)
    stored(node.proxy_port, target)
    own_api.routes["/graphql"] = (status, {}, json.dumps(body).encode())
    until(lambda: call(node.proxy_port, target) and len(own_api.requests) > 3)
    assert call(node.proxy_port, target).body == (json.dumps(body).encode() if is_relayed else good)


def test_lagging_follower_does_not_serve_a_rejected_response(api, nodes):
    follower, leader = nodes[0], nodes[-1]
    for number in range(10):
        path = f"/lagging/{number}"
        api.routes[path] = (200, {"Cache-Control": "no-cache"}, b"good")
        follower.freeze()
        try:
            stored(leader.proxy_port, path)
            api.routes[path] = (400, {}, b"")
        finally:
            threading.Timer(0.02, follower.process.send_signal, [signal.SIGCONT]).start()
        assert call(follower.proxy_port, path).status == 400


def test_lagging_follower_does_not_inherit_the_failure_of_another_variant(start, own_api):
    follower, _, leader = start({"url": own_api.url}, proxy={"fallback": "all", "allow_writes": True}, nodes=3)
    headers = {"Cache-Control": "no-cache", "Vary": "X-Shop"}
    for number in range(30):
        path = f"/{number}"
        own_api.routes[path] = (200, headers, b"old")
        stored(follower.proxy_port, path, X_Shop="a")
        follower.freeze()
        try:
            # The URL's first response becomes that of the shop which then fails.
            call(leader.proxy_port, path, "PUT", b"")
            stored(leader.proxy_port, path, X_Shop="b")
            own_api.routes[path] = lambda request: DOWN if request.headers["X-Shop"] == "b" else (200, headers, b"new")
            call(leader.proxy_port, path, X_Shop="b")
        finally:
            threading.Timer(0.02, follower.process.send_signal, [signal.SIGCONT]).start()
        assert call(follower.proxy_port, path, X_Shop="a").body == b"new"
