"""With `per_caller`, each credential has a cache that only its holder can read or refresh."""

import json
import os
import time

import pytest
from api import SERVICE_KEY, call, stored, until

GITHUB = {"Cache-Control": "private, max-age=600, s-maxage=600", "Vary": "Accept, Authorization, Cookie"}
BRIEF = {"Cache-Control": "private, max-age=2, s-maxage=2"}
ADA, BOB = {"Authorization": "token ada"}, {"Authorization": "token bob"}


@pytest.fixture(scope="module")
def nodes(start_for_module):
    proxy = {"per_caller": True, "fallback": "all", "post_reads": ["/search"]}
    http, policies = ({"headers": {"authorization": SERVICE_KEY}}, [{"match": "api/always", "refresh": "always"}])
    return start_for_module(http, proxy=proxy, policies=policies, nodes=3, shards=2)


def echo(headers):
    return lambda request: (
        200,
        headers,
        f"{request.headers['Authorization']} {request.target}".encode() + request.body,
    )


def test_each_credential_is_fetched_once_for_all_nodes(api, ports):
    api.routes["/user"] = echo(GITHUB)
    for port in ports:
        assert call(port, "/user", **ADA).body == b"token ada /user"
        assert call(port, "/user", **BOB).body == b"token bob /user"
        assert call(port, "/user?api_key=c&a=b").body == b"None /user?a=b&api_key=c"
        assert call(port, "/user", Accept="text/plain", **ADA).body == b"token ada /user"
    assert len(api.seen("/user")) == 4
    assert call(ports[0], "/user").body == f"{SERVICE_KEY} /user".encode()


@pytest.mark.parametrize("headers", [BRIEF, {"Cache-Control": "no-store"}])
def test_outage_serves_each_caller_only_its_own(api, nodes, ports, headers):
    token, secret, path = (os.urandom(16).hex(), os.urandom(16).hex(), f"/secret/{len(headers['Cache-Control'])}")
    api.routes[path] = (200, headers | {"ETag": f'"{secret}"'}, secret.encode())
    assert call(ports[0], path, X_Api_Key=token).body.decode() == secret
    time.sleep(1)
    api.routes[path] = (503, {}, b"down")
    time.sleep(2)
    for port in ports:
        assert call(port, path, X_Api_Key=token).body.decode() == secret
        assert [call(port, path, **other).status for other in ({}, {"X_Api_Key": "other"})] == [503, 503]
    listed = call(nodes[0].client_port, f"/v1/kv?prefix=api{path}").body
    assert b"#u" in listed
    files = [path for node in nodes for path in [node.log, *node.data_dir.rglob("*")] if path.name != "ballast"]
    everything = listed + b"".join(path.read_bytes() for path in files if path.is_file())
    assert f"api{path}#u".encode() in everything
    assert token.encode() not in everything
    assert secret.encode() not in everything


def test_only_the_callers_reads_refresh_and_revalidate(api, port):
    def route(request):
        return (304, BRIEF, b"") if request.headers["If-None-Match"] else (200, BRIEF | {"ETag": '"1"'}, b"mine")

    api.routes["/always"] = route
    stored(port, "/always", **ADA)
    time.sleep(3)
    assert len(api.seen("/always")) == 1
    assert call(port, "/always", **ADA).body == b"mine"
    until(lambda: "FRESH" in call(port, "/always", Cache_Control="only-if-cached", **ADA).headers["Cache-Status"])
    [_, refresh] = api.seen("/always")
    assert (refresh.headers["Authorization"], refresh.headers["If-None-Match"]) == ("token ada", '"1"')


@pytest.mark.parametrize("status", [401, 403])
def test_denial_removes_the_callers_entry(api, port, status):
    path = f"/revoked/{status}"
    api.routes[path] = echo(GITHUB)
    for caller in (ADA, BOB):
        stored(port, path, **caller)
    api.routes[path] = (status, {}, b"revoked")
    assert call(port, path, Cache_Control="no-cache", **ADA)[::2] == (status, b"revoked")
    api.routes[path] = (503, {}, b"down")
    until(lambda: call(port, path, **ADA).status == 503)
    assert call(port, path, **BOB).status == 200


def test_write_removes_the_url_for_all_callers(api, ports):
    api.routes["/shared-doc"] = (200, GITHUB, b"old")
    stored(ports[0], "/shared-doc", **ADA)
    api.routes["/shared-doc"] = (200, GITHUB, b"new")
    assert call(ports[1], "/shared-doc", "PUT", b"new", **BOB).status == 200
    assert call(ports[0], "/shared-doc", **ADA).body == b"new"


def test_post_reads_are_cached_by_caller_and_body(api, ports):
    api.routes["/search"] = echo({"Cache-Control": "max-age=600"})
    for port in ports:
        for caller, body in [(ADA, b"a"), (ADA, b"b"), (BOB, b"a")]:
            expected = f"{caller['Authorization']} /search".encode() + body
            assert call(port, "/search", "POST", body, **caller).body == expected
    assert len(api.seen("/search")) == 3


def test_other_protocols_cannot_fetch_a_callers_key(api, nodes):
    api.routes["/mine"] = echo(GITHUB)
    stored(nodes[0].proxy_port, "/mine", **ADA)
    listed = call(nodes[0].client_port, "/v1/kv?prefix=api/mine").body.decode()
    key = "api/mine%23" + listed.partition("api/mine#")[2][:32]
    read = call(nodes[0].client_port, f"/v1/kv/{key}")
    assert (read.status, b"ada" in read.body) == (200, False)
    refused = call(nodes[0].client_port, f"/v1/kv/{key}", Cache_Control="no-cache")
    assert "REFUSED" in json.dumps(json.loads(refused.body)).upper()
    assert len(api.seen("/mine")) == 1


def test_quotas_of_callers_are_separate(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"per_caller": True}, upstream={"breaker": {}})
    throttled = (429, {"Retry-After": "600"}, b"slow down")
    own_api.routes["/a"] = lambda request: (
        (200, {}, b"") if request.headers["Authorization"] == "token bob" else throttled
    )
    assert {call(node.proxy_port, f"/a?{number}", **ADA).status for number in range(30)} == {429}
    assert call(node.proxy_port, "/a?bob", **BOB).status == 200
    assert call(node.proxy_port, "/a").body == b"slow down"
    assert call(node.proxy_port, "/a?held").status == 503
    assert call(node.proxy_port, "/a?again", **BOB).status == 200


def test_entry_outlives_a_frozen_leader(start, own_api):
    follower, _, leader = start({"url": own_api.url}, proxy={"per_caller": True}, nodes=3)
    own_api.routes["/user"] = echo(BRIEF)
    stored(follower.proxy_port, "/user", **ADA)
    leader.freeze()
    assert call(follower.proxy_port, "/user", **BOB).body == b"token bob /user"
    own_api.routes["/user"] = (200, BRIEF, b"new")
    until(lambda: call(follower.proxy_port, "/user", **ADA).body == b"new")
    own_api.close()
    assert call(follower.proxy_port, "/user", **ADA).body == b"new"
