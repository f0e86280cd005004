"""A login challenge, and a response whose tags do not fit, are never reused but survive an outage."""

import json

import pytest
from api import FRESH, SERVICE_KEY, call, until

CHALLENGE = {"WWW-Authenticate": 'Basic realm="releases"'}
PASSWORD = {"Authorization": "Basic YW5uOnB3"}


def protected(headers):
    def respond(request):
        if request.headers["Authorization"] == PASSWORD["Authorization"]:
            return 200, {}, b"secret"
        return 401, CHALLENGE | headers, b"log in"

    return respond


def keys(node):
    return json.loads(call(node.client_port, "/v1/kv?prefix=api/&keys_only=true").body)["entries"]


@pytest.mark.parametrize(
    ("headers", "sent"),
    [
        ({}, {}),
        ({"Cache-Control": "private, no-store", "Set-Cookie": "visit=1", "Vary": "*"}, {}),
        (FRESH, {"Cookie": "route=a"}),
    ],
)
def test_client_that_waits_for_a_challenge_survives(start, own_api, headers, sent):
    node, *_ = start({"url": own_api.url}, nodes=3)
    own_api.routes["/refs"] = protected(headers)
    for _ in range(2):
        challenge = call(node.proxy_port, "/refs", **sent)
        assert (challenge.status, challenge.body) == (401, b"log in")
        assert call(node.proxy_port, "/refs", **sent, **PASSWORD).body == b"secret"
    assert len(own_api.requests) == 4
    until(lambda: len(keys(node)) == 2)

    own_api.close()
    challenge = call(node.proxy_port, "/refs", **sent)
    assert (challenge.status, challenge.headers["WWW-Authenticate"]) == (401, CHALLENGE["WWW-Authenticate"])
    assert challenge.body == b"" and "Set-Cookie" not in challenge.headers
    assert call(node.proxy_port, "/refs", **sent, **PASSWORD).body == b"secret"
    assert call(node.proxy_port, "/refs", **sent, Authorization="Basic wrong").status == 502


def test_challenge_is_the_callers_error_and_ends_with_a_good_response(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/refs"] = protected({})
    assert call(node.proxy_port, "/refs").status == 401
    assert node.metric("upstream_calls_total", 'code="caller_error"') == 1
    until(lambda: keys(node))
    own_api.routes["/refs"] = (200, {}, b"public")
    assert call(node.proxy_port, "/refs").body == b"public"
    own_api.close()
    assert call(node.proxy_port, "/refs").body == b"public"


def test_rejection_of_the_upstreams_credential_is_not_kept(start, own_api):
    [node] = start({"url": own_api.url, "headers": {"authorization": SERVICE_KEY}})
    own_api.routes["/refs"] = protected({})
    assert call(node.proxy_port, "/refs").status == 401
    own_api.close()
    assert call(node.proxy_port, "/refs").status == 502


def test_lost_challenge_is_reported(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"fallback": "none"})
    own_api.routes["/refs"] = protected({})
    assert call(node.proxy_port, "/refs").status == 401
    assert node.metric("proxy_responses_total", 'unprotected="status"') == 1


@pytest.mark.parametrize("tags", [" ".join(f"item-{number}" for number in range(500)), "item-0 " + "t" * 257])
def test_response_whose_tags_do_not_fit_survives(start, own_api, tags):
    [node] = start({"url": own_api.url}, policies=[{"match": "api/*", "tags": ["own"]}])
    own_api.routes["/list"] = (200, FRESH | {"Surrogate-Key": tags}, b"items")
    assert call(node.proxy_port, "/list").body == b"items"
    until(lambda: keys(node))
    assert call(node.proxy_port, "/list").body == b"items"
    assert len(own_api.requests) == 2
    own_api.close()
    assert call(node.proxy_port, "/list").body == b"items"
