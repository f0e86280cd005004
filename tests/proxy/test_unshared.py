"""Reads of a URL whose responses cannot be shared skip the leader and its queue, until that changes."""

import http.client
import re
import signal
import socket
import threading
import time
from contextlib import closing

import pytest
from api import FRESH, NEVER, Api, call, read_counters, stored, timeless_head, until

NO_STORE = {"Cache-Control": "no-store"}
DOWN = (503, {}, b"down")


def passed_calls(node):
    return sum(count for series, count in read_counters(node).items() if 'cause="passed"' in series)


def is_passed(node, api, **headers):
    """Reads `/a` once, and returns whether the node predicted that it cannot be shared."""
    before = passed_calls(node)
    response = call(node.proxy_port, "/a", X_Request_Id="1", **headers)
    assert (response.status, response.headers["Cache-Status"]) == (200, "Holdfast; fwd=miss")
    assert api.requests[-1].headers["X-Request-Id"] == "1"
    return passed_calls(node) > before


def learn(node, api, headers=NO_STORE):
    api.routes["/a"] = (200, headers, b"own")
    until(lambda: is_passed(node, api))


@pytest.mark.parametrize("headers", [NO_STORE, {"Cache-Control": "private"}, FRESH | {"Set-Cookie": "id=1"}])
def test_repeated_reads_pass_through_and_count_as_misses(start, own_api, headers):
    [node] = start({"url": own_api.url})
    own_api.routes["/a"] = (200, headers, b"own")
    passed = [is_passed(node, own_api) for _ in range(20)]
    # The key's period may end once.
    assert not passed[0]
    assert passed.count(False) <= 4
    assert len(own_api.requests) == node.metric("proxy_requests_total", '"fetched"') == 20
    assert call(node.proxy_port, "/a", Cache_Control="only-if-cached").status == 504


def test_callers_own_credential_reaches_the_origin(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/a"] = (200, NO_STORE, b"own")
    until(lambda: is_passed(node, own_api, Authorization="Bearer ann", Cookie="a=1"))
    assert {(sent.headers["Authorization"], sent.headers["Cookie"]) for sent in own_api.requests} == {
        ("Bearer ann", "a=1")
    }
    assert not is_passed(node, own_api, Authorization="Bearer bob")


def test_follower_needs_no_leader(start, own_api, stack):
    follower, *others = start({"url": own_api.url}, nodes=3)
    learn(follower, own_api)
    for node in others:
        node.freeze()
        stack.callback(node.process.send_signal, signal.SIGCONT)
    assert call(follower.proxy_port, "/a").body == b"own"


def test_first_reusable_response_is_stored_for_an_outage(start, own_api):
    follower, *_ = start({"url": own_api.url}, nodes=3)
    learn(follower, own_api)
    own_api.routes["/a"] = (200, FRESH, b"shared")
    assert call(follower.proxy_port, "/a").body == b"shared"
    until(lambda: call(follower.proxy_port, "/a", Cache_Control="only-if-cached").status == 200)
    own_api.routes["/a"] = DOWN
    assert call(follower.proxy_port, "/a", Cache_Control="no-cache").body == b"shared"


@pytest.mark.parametrize("failure", [DOWN, (200, NO_STORE, b'{"error": "down"}'), (200, NO_STORE, [b"{", None])])
def test_failure_returns_the_reads_to_the_backoff(start, own_api, failure):
    [node] = start({"url": own_api.url, "fail_if": ["/error"]}, policy_defaults={"error_ttl": "1min"})
    learn(node, own_api)
    own_api.routes["/a"] = failure
    before = len(own_api.requests)
    statuses = [call(node.proxy_port, "/a").status for _ in range(10)]
    assert set(statuses[2:]) <= {502, 503}
    assert len(own_api.requests) - before <= 2


def test_json_that_the_end_of_its_connection_cuts_is_a_failure(start, stack):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    bodies = iter([b"{}"] * 4 + [b'{"a": '])

    def respond():
        for body in bodies:
            with listener.accept()[0] as connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.0 200 OK\r\nCache-Control: no-store\r\n\r\n" + body)

    threading.Thread(target=respond, daemon=True).start()
    [node] = start({"url": f"http://127.0.0.1:{listener.getsockname()[1]}", "unframed": "allow"})
    assert [call(node.proxy_port, "/a").status for _ in range(5)] == [200] * 4 + [502]


def serve_unframed(stack, responses):
    """Answers each connection with one header and the parts of a body that only its end delimits. Returns the URL."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def respond():
        for header, *parts in responses:
            with listener.accept()[0] as connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n%s\r\n\r\n" % header)
                for part in parts:
                    time.sleep(0.3)
                    connection.sendall(part)

    threading.Thread(target=respond, daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def test_streamed_json_that_the_end_of_its_connection_cuts_does_not_look_complete(start, stack):
    url = serve_unframed(stack, [(b"Cache-Control: max-age=600", b'{"a": ', b"[1, ")])
    [node] = start({"url": url, "unframed": "allow"})
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):
        call(node.proxy_port, "/a")


def test_refused_framing_is_not_stored_after_an_unshared_response(start, stack):
    private = (b"Cache-Control: no-store\r\nContent-Length: 2", b"{}")
    url = serve_unframed(stack, [private, (b"Cache-Control: max-age=600", b"{}"), private])
    [node] = start({"url": url, "unframed": "refuse"})
    assert [call(node.proxy_port, "/a").status for _ in range(2)] == [200, 200]
    assert call(node.proxy_port, "/a").headers["Cache-Control"] == "no-store"


def test_variant_outlasts_an_outage_after_its_first_response_turns_private(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/a"] = lambda sent: (200, FRESH | {"Vary": "Accept"}, sent.headers["Accept"].encode())
    for accepted in ("text/a", "text/b"):
        stored(node.proxy_port, "/a", Accept=accepted)
    own_api.routes["/a"] = (200, {"Cache-Control": "private", "Vary": "Accept"}, b"own")
    assert call(node.proxy_port, "/a", Accept="text/a", Cache_Control="no-cache").body == b"own"
    until(lambda: is_passed(node, own_api, Accept="text/a"))
    own_api.routes["/a"] = DOWN
    assert call(node.proxy_port, "/a", Accept="text/b").body == b"text/b"


def test_proxy_still_selects_and_leaves_out_ignored_parameters(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"ignore_parameters": ["utm"]})
    learn(node, own_api, NO_STORE | {"ETag": '"1"'})
    assert call(node.proxy_port, "/a?utm=1").body == b"own"
    assert call(node.proxy_port, "/a", "HEAD").status == 200
    assert call(node.proxy_port, "/a", Range="bytes=1-")[::2] == (206, b"wn")
    assert call(node.proxy_port, "/a", If_None_Match='"1"').status == 304
    assert {(sent.method, sent.target) for sent in own_api.requests} == {("GET", "/a"), ("HEAD", "/a")}


def test_configured_timeout_applies(start, own_api, hang):
    [node] = start({"url": own_api.url}, upstream={"fetch_timeout": "1s"}, policy_defaults={"hard_timeout": NEVER})
    learn(node, own_api)
    own_api.routes["/a"] = hang
    assert call(node.proxy_port, "/a").status == 504


def test_reads_under_a_configured_limit_leave_from_their_own_node(start, own_api):
    follower, _, leader = start({"url": own_api.url}, upstream={"max_concurrent": 4}, nodes=3)
    own_api.routes["/a"] = (200, NO_STORE, b"own")
    assert {call(follower.proxy_port, "/a").body for _ in range(6)} == {b"own"}
    assert [node.metric("upstream_calls_total") for node in (follower, leader)] == [6, 0]


def test_error_still_leads_to_the_next_url(start, own_api, stack):
    second = stack.enter_context(closing(Api()))
    [node] = start({"endpoints": [{"url": own_api.url}, {"url": second.url}]})
    own_api.routes["/a"] = (200, NO_STORE, b"first")
    second.routes["/a"] = (200, NO_STORE, b"second")
    assert [call(node.proxy_port, "/a").body for _ in range(4)] == [b"first"] * 4
    own_api.routes["/a"] = DOWN
    assert call(node.proxy_port, "/a").body == b"second"


def test_rejected_token_is_replaced_within_the_read(start, own_api, tmp_path):
    (secret := tmp_path / "secret").write_text("hush")
    own_api.routes["/token"] = lambda _: (
        200,
        {},
        b'{"access_token": "t%d", "token_type": "Bearer", "expires_in": 3600}' % len(own_api.seen("/token")),
    )
    oauth2 = {"token_url": f"{own_api.url}/token", "client_id": "app", "client_secret": "${secret:client}"}
    [node] = start({"url": own_api.url, "auth": {"oauth2": oauth2}}, secrets={"client": {"file": str(secret)}})
    learn(node, own_api)
    # A younger token is never replaced.
    time.sleep(10)
    revoked = own_api.requests[-1].headers["Authorization"]
    own_api.routes["/a"] = lambda sent: (401 if sent.headers["Authorization"] == revoked else 200, NO_STORE, b"own")
    assert call(node.proxy_port, "/a").status == 200


def test_passing_through_matches_a_fetch(start, own_api):
    responses = [
        (200, NO_STORE | {"ETag": '"1"', "X-Own": "a"}, b"own"),
        (200, NO_STORE, b""),
        (200, {"Cache-Control": "private, max-age=60", "Vary": "Accept"}, b"private"),
        (200, FRESH | {"Set-Cookie": "id=1"}, b"cookie"),
        (203, NO_STORE, b"x" * 20_000),
        (404, NO_STORE, b"absent"),
        (410, NO_STORE, b"gone"),
    ]

    def observe(path, response):
        own_api.routes[path] = response
        before = read_counters(node)
        reply = call(node.proxy_port, path)
        has_passed = any('cause="passed"' in series for series in read_counters(node) - before)
        # A read that passes through has no entry, and so no state, and its call has a cause of its own.
        counted = (read_counters(node) - before).items()
        counts = {re.sub(r'state="[A-Z_]*"|cause="(miss|passed)"', "", series): count for series, count in counted}
        return has_passed, (reply.status, timeless_head(reply), reply.body, counts)

    [node] = start({"url": own_api.url})
    passed = 0
    for number, response in enumerate(responses):
        learn(node, own_api)
        has_passed, actual = observe("/a", response)
        assert observe(f"/first-{number}", response) == (False, actual)
        passed += has_passed
    # The key's period may end once.
    assert passed >= len(responses) - 1
