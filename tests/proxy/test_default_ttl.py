"""The operator chooses the lifetime of a response that states none, and Holdfast helps with the choice."""

import hashlib
import itertools
import json
import signal
import subprocess
import time

import pytest
from api import FRESH, call, until
from harness.holdfast import under_test
from test_usage import holdfast, show

ZERO = {"default_ttl": "0s"}


def counting(status=200, headers=None, seconds=0):
    """Returns a route whose body is the number of its call."""
    numbers = itertools.count(1)
    return lambda _: time.sleep(seconds) or (status, headers or {}, b"%d" % next(numbers))


def bodies(node, target, count, **headers):
    return [int(call(node.proxy_port, target, **headers).body) for _ in range(count)]


@pytest.mark.parametrize("proxy", [ZERO, {}], ids=["explicit", "default"])
def test_zero_asks_every_time_and_keeps_the_last_response_for_an_outage(start, own_api, proxy):
    defaults = {"stale_while_revalidate": "1h"} | ({"ttl": "1h", "negative_ttl": "1h"} if proxy else {})
    nodes = start({"url": own_api.url}, nodes=3, proxy=proxy, policy_defaults=defaults)
    own_api.routes = {
        "/plain": counting(),
        "/public": counting(headers={"Cache-Control": "public", "Age": "7"}),
        "/slow": counting(seconds=0.2),
        "/absent": counting(404),
        "/stated": counting(headers=FRESH),
    }
    for target in ("/plain", "/public", "/slow", "/absent"):
        assert [number for node in nodes for number in bodies(node, target, 2)] == [1, 2, 3, 4, 5, 6], target
    assert bodies(nodes[0], "/stated", 3) == [1, 1, 1]

    # A refresh would be due by now.
    time.sleep(2.5)
    assert len(own_api.requests) == 4 * 6 + 1
    own_api.close()
    for node in nodes:
        assert [bodies(node, target, 1) for target in ("/plain", "/public", "/slow")] == [[6]] * 3


def test_zero_is_never_fresh_by_the_clock_of_a_follower(start, own_api):
    follower, *_ = start({"url": own_api.url}, nodes=3, proxy=ZERO)
    own_api.routes["/count"] = counting()
    assert bodies(follower, "/count", 300) == list(range(1, 301))


def test_zero_rewrites_an_unchanged_response_only_now_and_then(start, own_api):
    [node] = start({"url": own_api.url}, proxy=ZERO, policy_defaults={"soft_timeout": "10s"})
    numbers = itertools.count()
    own_api.routes["/same"] = lambda _: (200, {"X-Request-Id": str(next(numbers))}, b"1")
    began = time.monotonic()
    responses = [call(node.proxy_port, "/same") for _ in range(100)]
    seconds = time.monotonic() - began
    assert [int(response.headers["X-Request-Id"]) for response in responses] == list(range(100))
    assert all(response.headers["Cache-Status"].endswith("detail=FRESH") for response in responses)
    assert 1 <= sum("stored" in response.headers["Cache-Status"] for response in responses) <= seconds + 2


def test_zero_sees_two_changes_within_a_second(start, own_api):
    [node] = start({"url": own_api.url}, proxy=ZERO)
    now = "Mon, 04 Jan 2027 12:00:00 GMT"
    changing = counting(headers={"Date": now, "Last-Modified": now})
    own_api.routes["/file"] = lambda request: (304, {}, b"") if request.headers["If-Modified-Since"] else changing(None)
    assert bodies(node, "/file", 3) == [1, 2, 3]


def test_zero_keeps_the_last_head_of_a_response_without_a_body(start, own_api):
    [node] = start({"url": own_api.url}, proxy=ZERO)
    for offset in "123":
        own_api.routes["/upload"] = (200, {"Upload-Offset": offset}, b"")
        assert call(node.proxy_port, "/upload", "HEAD").headers["Upload-Offset"] == offset
    own_api.close()
    assert call(node.proxy_port, "/upload", "HEAD").headers["Upload-Offset"] == "3"


def test_disabled_user_is_refused_at_once(start, own_api):
    [node] = start({"url": own_api.url}, proxy=ZERO)
    for status in (200, 403, 200, 401):
        own_api.routes["/me"] = (status, {}, b"{}")
        assert call(node.proxy_port, "/me", Authorization="Token ada").status == status


def test_lifetime_has_no_stale_window_unless_the_policy_sets_one(start, own_api):
    policies = [
        {"match": "api/long", "ttl": "1h"},
        {"match": "api/lenient", "stale_while_revalidate": "1h"},
        {"match": "*", "upstream": "api"},
    ]
    defaults = {"refresh": "never", "soft_timeout": "10s"}
    proxy = {"default_ttl": "3s"}
    [node] = start({"url": own_api.url}, proxy=proxy, policies=policies, policy_defaults=defaults)
    own_api.routes = {"/short": counting(), "/absent": counting(404), "/long": counting(), "/lenient": counting()}
    assert [bodies(node, target, 2) for target in own_api.routes] == [[1, 1]] * 4
    time.sleep(3.2)
    assert [bodies(node, target, 1) for target in own_api.routes] == [[2], [2], [1], [1]]


def test_lifetime_in_policy_defaults_counts(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults={"ttl": "2s", "refresh": "never"})
    own_api.routes["/a"] = counting()
    assert bodies(node, "/a", 2) == [1, 1]
    time.sleep(2.2)
    assert bodies(node, "/a", 1) == [2]


def test_check_config_checks_the_lifetime(tmp_path):
    def check(*settings, policies=()):
        proxies = {
            f"api{number}": {"listen": f"127.0.0.1:{8080 + number}", "upstream": "api"} | own
            for number, own in enumerate(settings)
        }
        upstreams = {"api": {"http": {"url": "http://127.0.0.1:8000"}}}
        path = tmp_path / "holdfastd.yaml"
        path.write_text(json.dumps({"upstreams": upstreams, "proxies": proxies, "policies": policies}))
        checked = subprocess.run([under_test(), "check-config", path], capture_output=True, text=True, check=False)
        return checked.returncode == 0, checked.stderr

    assert check(ZERO, {}) == (True, "")
    is_valid, error = check({"default_ttl": "-1s"})
    assert not is_valid and "default_ttl" in error
    is_valid, error = check({"default_ttl": "5s"}, {}, policies=[{"match": "*", "upstream": "api"}])
    assert not is_valid and "differ in `default_ttl`" in error


def test_endpoints_that_rarely_change_are_listed_until_they_have_a_lifetime(start, own_api):
    grants = {"all": ["*"], "some": ["api/users/*"]}
    clients = {
        name: {"token_sha256": [hashlib.sha256(name.encode()).hexdigest()], "read": read, "admin": True}
        for name, read in grants.items()
    }
    policies = [{"match": "api/redacted", "redact_keys": True}]
    settings = {"nodes": 3, "shards": 2, "auth": {"clients": clients}, "policies": policies}
    nodes = start({"url": own_api.url}, proxy=ZERO, **settings)
    own_api.routes = dict.fromkeys(("/countries", "/users/1", "/users/2", "/redacted"), (200, {}, b"{}"))
    own_api.routes |= {"/clock": counting(), "/stated": (200, {"Cache-Control": "no-cache"}, b"{}")}
    statuses, numbers = itertools.cycle([200, 403]), itertools.count()
    own_api.routes["/revoked"] = lambda _: (next(statuses), {}, b"{}")
    own_api.routes["/latest"] = lambda _: (301, {"Location": f"/release/{next(numbers)}"}, b"moved")
    for node, _, target in itertools.product(nodes, range(4), own_api.routes):
        assert call(node.proxy_port, target, Authorization="Bearer all").status in (200, 301, 403)

    def listed(token):
        rows = show(nodes[0], "api", token).get("lifetimes", [])
        overview = json.loads(call(nodes[1].admin_port, "/v1/overview", Authorization=f"Bearer {token}").body)
        assert overview["lifetimes"]["suggestions"] == rows
        columns = ("endpoint", "reads", "ttl_ms", "calls_saved", "reads_outdated")
        return [[row[column] for column in columns] for row in rows]

    # Each node counts its own first call of a URL as needed.
    users = ["api/users/{id}", 24, 60_000, 18, 0]
    assert listed("all") == [users, ["api/countries", 12, 60_000, 9, 0]]
    assert listed("some") == [users]
    advice = "api/countries: `ttl: 60s` would save 9 calls, and make 0 of 12 reads outdated"
    assert advice in holdfast(nodes[0], "upstream", "show", "api", token="all")
    assert "countries" not in holdfast(nodes[0], "upstream", "list", "-o", "json", token="all")

    for node in nodes:
        path = node.data_dir.with_suffix(".yaml")
        config = json.loads(path.read_text())
        config["policies"].append({"match": "api/countries", "ttl": "60s"})
        path.write_text(json.dumps(config))
        node.process.send_signal(signal.SIGHUP)
        until(lambda node=node: node.metric("config_reloads_total") > 0)
    assert listed("all") == [users]
    for _ in range(12):
        assert call(nodes[0].proxy_port, "/countries", Authorization="Bearer all").status == 200
    assert len(own_api.seen("/countries")) == 12 + 1
