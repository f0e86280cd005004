"""A proxy without settings gives right answers, and keeps them for an outage."""

import time
import uuid

import pytest
from api import FRESH, SERVICE_KEY, call, stored

DOWN = (503, {}, b"down")
PER_CALL = ["X-Request-Id", "User-Agent", "X-B3-SpanId", "X-Stainless-Retry-Count", "X-Stripe-Client-Telemetry"]


@pytest.fixture(scope="module")
def nodes(start_for_module):
    proxy = {
        "ignore_headers": ["X-Job-*", "x-nonce-token", "stripe-*"],
        "credential_headers": ["X-Pass-*"],
        "credential_parameters": ["*_key", "auth[*]"],
        "post_reads": ["/search/*"],
    }
    # A refresh ahead would hide the stale window.
    policies = [
        {"match": "api/aging/windowed", "eager_refresh_threshold": 0, "stale_while_revalidate": "1h"},
        {"match": "api/aging/*", "eager_refresh_threshold": 0},
    ]
    return start_for_module({}, proxy=proxy, policies=policies, nodes=3, shards=2)


def echo(*names, headers=FRESH):
    return lambda request: (200, headers, " ".join(str(request.headers[name]) for name in names).encode())


def unique(*names):
    return {name: uuid.uuid4().hex for name in names}


@pytest.mark.parametrize("header", ["X-Workspace", "Accept", "X-Pull-Request-Id", "Stripe-Account"])
@pytest.mark.parametrize(
    "kind", [{}, {"Authorization": "own"}, {"method": "POST", "body": b"{}"}], ids=["shared", "per-caller", "post"]
)
def test_any_header_selects_unless_it_is_incidental(api, ports, header, kind):
    path = f"/search/{header}/{len(kind)}"
    api.routes[path] = echo(header)
    for port in ports:
        for value in ("north", "south", None):
            headers = unique(*PER_CALL, "X-Job-Run", "X-Nonce-Token") | ({header: value} if value else {})
            assert stored(port, path, **kind, **headers).body.decode() == str(value)
    assert len(api.seen(path)) == 3
    assert all(request.headers["X-Job-Run"] for request in api.seen(path))
    api.routes[path] = DOWN
    assert call(ports[0], path, **kind, **{header: "west"}).status == 503


def test_default_headers_of_common_clients_share_a_response(api, port):
    api.routes["/plain"] = (200, FRESH, b"")
    stored(port, "/plain")
    fetch = {"Accept": "*/*", "Accept-Language": "*", "Sec-Fetch-Mode": "cors", "Accept-Encoding": "gzip"}
    assert "hit" in call(port, "/plain", **fetch, Connection="x-hop", X_Hop="1").headers["Cache-Status"]


def test_origins_vary_overrides_an_incidental_header(api, port):
    api.routes["/agent"] = echo("User-Agent", headers=FRESH | {"Vary": "User-Agent"})
    assert [stored(port, "/agent", User_Agent=name, X_Team="a").body for name in "aba"] == [b"a", b"b", b"a"]


@pytest.mark.parametrize(
    ("path", "control", "is_served_stale"),
    [
        ("/aging/strict", "max-age=1", False),
        ("/aging/for-errors", "max-age=1, stale-if-error=60", False),
        ("/aging/private", "private, max-age=1, s-maxage=1", False),
        ("/aging/own-window", "max-age=1, stale-while-revalidate=60", True),
        ("/aging/windowed", "max-age=1", True),
    ],
)
def test_stated_lifetime_gets_only_a_stated_stale_window(api, port, path, control, is_served_stale):
    own = {"Authorization": "own"} if "private" in control else {}
    api.routes[path] = (200, {"Cache-Control": control}, b"old")
    stored(port, path, **own)
    api.routes[path] = lambda _: time.sleep(0.3) or (200, {"Cache-Control": control}, b"new")
    time.sleep(1.5)
    assert call(port, path, **own).body == (b"old" if is_served_stale else b"new")
    api.routes[path] = DOWN
    assert call(port, path, Cache_Control="no-cache", **own).status == 200


def test_patterns_find_credentials(api, port):
    api.routes["/own"] = (200, {"Cache-Control": "private, max-age=600"}, b"")
    # Only a caller's own cache stores a private response.
    for query, headers in [("?User_Key=1", {}), ("?auth%5Bid%5D=1", {}), ("", {"X-Pass-Code": "1"})]:
        stored(port, f"/own{query}", **headers)
    assert len(api.seen("/own")) == 3


@pytest.mark.parametrize("query", ["index=7&wait=1s", "consistent", "watch=true", "EIO=4&transport=polling"])
def test_watch_or_consistent_read_is_not_cached(api, port, query):
    api.routes["/kv"] = lambda _: (200, {}, uuid.uuid4().bytes)
    assert len({call(port, f"/kv?{query}").body for _ in range(3)}) == 3


def test_vaults_list_is_a_read(api, port):
    api.routes["/secrets"] = lambda request: (200, FRESH, request.target.encode())
    assert stored(port, "/secrets", method="LIST", X_Vault_Token="own").body == b"/secrets?list=true"


def test_raw_characters_in_a_query_reach_the_origin(api, port):
    api.routes["/people"] = lambda request: (200, FRESH, request.target.encode() + request.body)
    assert call(port, '/people?q=age>5&name<"b"').body == b"/people?q=age%3E5&name%3C%22b%22"
    assert call(port, "/people?<", "PUT", b"\r\n\r\nGET /?<").body == b"/people?%3C\r\n\r\nGET /?<"


def test_upstreams_credential_replaces_any_callers(start, own_api):
    http = {"url": own_api.url, "headers": {"authorization": SERVICE_KEY}}
    [node] = start(http, proxy={"replace_credentials": True})
    own_api.routes["/catalog"] = echo("Authorization", "X-Api-Key", "Cookie", "X-Page-Token")

    def read(send, **more):
        target = f"/catalog?access_token={uuid.uuid4()}"
        return send(node.proxy_port, target, **unique("Authorization", "X-Api-Key", "Cookie"), **more).body.decode()

    assert read(call, method="PUT") == read(stored) == read(call) == f"{SERVICE_KEY} None None None"
    assert read(call, X_Page_Token="2") == f"{SERVICE_KEY} None None 2"
    assert [request.target for request in own_api.requests] == ["/catalog"] * 3
