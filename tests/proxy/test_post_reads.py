"""POSTs that are reads are cached by their body, and no write is ever taken for one."""

import gzip
import json
import time

import pytest
from api import FRESH, call, until

JSON = {"Content_Type": "application/json"}
READS = {"graphql": ["/graphql/*"], "post_reads": ["/search/*"]}


@pytest.fixture(scope="module")
def nodes(start_for_module):
    return start_for_module(
        {}, proxy=READS, policies=[{"match": "api/search/a", "refresh": "on_access"}], nodes=3, shards=2
    )


def graphql(port, path, document, **headers):
    return call(port, path, "POST", json.dumps({"query": document}), **JSON, **headers)


def test_reads_need_no_allow_writes(start, own_api):
    [node] = start({"url": own_api.url}, proxy=READS | {"allow_writes": False})
    own_api.routes["/graphql/a"] = own_api.routes["/search/a"] = (200, {}, b'{"data": 1}')
    assert graphql(node.proxy_port, "/graphql/a", "{ a }").status == 200
    assert call(node.proxy_port, "/search/a", "POST", b"x" * 300_000).status == 200
    assert graphql(node.proxy_port, "/graphql/a", "mutation { a }").status == 405
    assert call(node.proxy_port, "/graphql/a?query=mutation{a}").status == 405
    assert call(node.proxy_port, "/search/a", "POST", b"", X_HTTP_Method_Override="DELETE").status == 405
    assert call(node.proxy_port, "/other?/search/a", "POST", b"").status == 405
    assert len(own_api.requests) == 2


def test_each_body_is_fetched_once_and_refreshed_ahead(api, ports):
    version = b"1"
    api.routes["/search/once"] = lambda request: (200, FRESH, version + request.body)
    api.routes["/search/a"] = lambda request: (200, {"Cache-Control": "max-age=4"}, version + request.body)
    bodies = [b"", b"a", b"\r\n\r\n\xff"]
    for path in ("/search/once", "/search/a"):
        for port in ports:
            assert [call(port, path, "POST", body).body for body in bodies] == [b"1" + body for body in bodies]
        assert call(ports[0], path).body == b"1"
    # The short-lived responses may already have been refreshed.
    assert [request.method for request in api.seen("/search/once")] == ["POST"] * 3 + ["GET"]
    version = b"2"
    until(lambda: call(ports[0], "/search/a", "POST", bodies[2], Cache_Control="only-if-cached").body[:1] == b"2")
    api.routes["/search/a"] = None
    time.sleep(5)
    assert call(ports[1], "/search/a", "POST", bodies[2]).body == b"2" + bodies[2]


def test_large_body_is_not_cached(api, port):
    api.routes["/search/large"] = lambda request: (200, FRESH, b"%d" % len(request.body))
    for size in (256 << 10, (256 << 10) + 1) * 2:
        assert int(call(port, "/search/large", "POST", b"x" * size).body) == size
    assert len(api.seen("/search/large")) == 3


def test_mutation_is_sent_once_and_seen_by_the_next_query(api, ports):
    count = 0

    def route(request):
        nonlocal count
        count += b"mutation" in request.body
        time.sleep(0.3)
        return 200, {}, b'{"data": %d}' % count

    api.routes["/graphql/count"] = route
    for number, port in enumerate(ports):
        assert graphql(ports[0], "/graphql/count", "{ count }").body == b'{"data": %d}' % number
        graphql(port, "/graphql/count", "mutation { add }")
    api.routes["/graphql/count"] = None
    # A mutation leaves the query's last response for an outage.
    assert graphql(ports[0], "/graphql/count", "{ count }").status == 200
    assert count == 3


def test_query_that_a_mutation_overtakes_is_answered(api, ports):
    def route(request):
        if b"mutation" not in request.body:
            graphql(ports[1], "/graphql/busy", "mutation { add }")
        return 200, {}, b'{"data": 1}'

    api.routes["/graphql/busy"] = route
    assert graphql(ports[0], "/graphql/busy", "{ count }")[::2] == (200, b'{"data": 1}')
    assert sum(b"mutation" not in request.body for request in api.seen("/graphql/busy")) == 1


def test_server_errors_are_relayed_but_never_replace_a_good_response(api, port):
    def zipped(body):
        return 200, {"Content-Encoding": "gzip"}, gzip.compress(body)

    def read(**headers):
        return gzip.decompress(graphql(port, "/graphql/errors", "{ a }", Accept_Encoding="gzip", **headers).body)

    good, bad = b'{"data": 1}', b'{"data": null, "errors": [{"message": "busy"}]}'
    api.routes["/graphql/errors"] = zipped(bad)
    assert read() == bad
    api.routes["/graphql/errors"] = zipped(good)
    assert read() == good
    api.routes["/graphql/errors"] = zipped(bad)
    assert [read(Cache_Control="max-age=0"), read()] == [good, good]
    assert len(api.seen("/graphql/errors")) == 3


def test_stored_request_cannot_be_a_mutation(api, nodes):
    api.routes["/graphql/planted"] = (200, FRESH, b"{}")
    body, port = b'{"query": "mutation { a }"}', nodes[0].client_port
    head = b"POST /graphql/planted HTTP/1.1\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n" % len(body)
    key, value = (f"/v1/kv/api/graphql/planted%23p{'0' * 31}", head + body + b"HTTP/1.1 200\r\n\r\n")
    assert call(port, key, "PUT", value, Content_Type="application/vnd.holdfast.response").status < 300
    assert call(port, key, Cache_Control="no-cache").status >= 500
    assert not api.seen("/graphql/planted")
