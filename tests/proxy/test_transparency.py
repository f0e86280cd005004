"""A caller gets the origin's statuses, headers and bodies, from one fetch for the cluster."""

import gzip
import http.client
import itertools
import json
import socket
import threading
from contextlib import closing

import pytest
from api import FRESH, call, stored, until

MODIFIED = "Mon, 01 Jan 2024 00:00:00 GMT"


@pytest.mark.parametrize(
    "target", ["/", "/a/", "//b", "/@c%2Fd", "/e?q=a+b%26'c'&&x", "/f?", "/g?q=" + "x" * 5000], ids=len
)
def test_one_fetch_serves_every_node(api, ports, target):
    path = "/v1" + target.partition("?")[0]
    headers = FRESH | {"X-Total": "75", "Age": "30", "Connection": "x-hop", "X-Hop": "1"}
    api.routes[path] = lambda request: (200, headers, request.target.encode())
    for port in ports:
        response = stored(port, target)
        assert (response.status, response.body.decode()) == (200, f"/v1{target}")
        assert (response.headers["X-Total"], response.headers["X-Hop"]) == ("75", None)
        assert int(response.headers["Age"]) >= 30
        assert call(port, target).headers["Cache-Status"].startswith("Holdfast; hit")
    assert len(api.seen(path)) == 1


@pytest.mark.parametrize("status", [201, 301, 302, 400, 401, 404, 422, 429, 500, 503])
def test_origins_own_status_is_relayed(api, ports, status):
    path = f"/status/{status}"
    api.routes["/v1" + path] = (status, {"X-Why": "because"}, b"details")
    for number, port in enumerate(ports, 1):
        response = call(port, path)
        assert (response.status, response.headers["X-Why"], response.body) == (status, "because", b"details")
        assert len(api.seen("/v1" + path)) <= number


@pytest.mark.parametrize(
    ("headers", "status", "body", "content_range"),
    [
        ({"If-None-Match": '"x", W/"a,b"'}, 304, b"", None),
        ({"If-None-Match": '"x"', "If-Modified-Since": MODIFIED}, 200, b"0123456789", None),
        ({"If-Modified-Since": MODIFIED}, 304, b"", None),
        ({"Range": "bytes=2-4"}, 206, b"234", "bytes 2-4/10"),
        ({"Range": "bytes=-2", "If-Range": '"a,b"'}, 206, b"89", "bytes 8-9/10"),
        ({"Range": "bytes=8-" + "9" * 30, "If-Range": MODIFIED}, 206, b"89", "bytes 8-9/10"),
        ({"Range": "bytes=2-", "If-Range": '"old"'}, 200, b"0123456789", None),
        ({"Range": "bytes=11-"}, 416, b"", "bytes */10"),
        ({"Range": "bytes=0-1,4-5"}, 200, b"0123456789", None),
        ({"Range": "bytes=5-2"}, 200, b"0123456789", None),
    ],
)
def test_preconditions_and_ranges_use_the_stored_response(api, port, headers, status, body, content_range):
    api.routes["/v1/digits"] = (200, FRESH | {"ETag": '"a,b"', "Last-Modified": MODIFIED}, b"0123456789")
    response = call(port, "/digits", **headers)
    assert (response.status, response.body, response.headers["Content-Range"]) == (status, body, content_range)
    assert call(port, "/digits", "HEAD").headers["Content-Length"] == "10"
    [request] = api.seen("/v1/digits")
    assert not any(name in request.headers for name in headers)


def test_variants_are_stored_apart(api, ports):
    api.routes["/v1/hello"] = lambda request: (
        200,
        FRESH | {"Vary": "X-Language"},
        str(request.headers["X-Language"]).encode(),
    )
    for port, language in itertools.product(ports, ["de", "fr", "", None]):
        headers = {} if language is None else {"X-Language": language}
        assert stored(port, "/hello", **headers).body.decode() == str(language)
    assert len(api.seen("/v1/hello")) == 4


def test_only_callers_that_accept_gzip_get_it(api, port):
    coded = (200, FRESH | {"Content-Encoding": "gzip"}, gzip.compress(b"text"))
    api.routes["/v1/coded"] = lambda request: (
        coded if "gzip" in request.headers["Accept-Encoding"] else (200, FRESH, b"text")
    )
    for accepted in ("gzip, br", "deflate, GZIP;q=0.5"):
        assert stored(port, "/coded", Accept_Encoding=accepted).body == coded[2]
    for accepted in ("identity", "gzip;q=0", "br"):
        assert stored(port, "/coded", Accept_Encoding=accepted).body == b"text"
    assert len(api.seen("/v1/coded")) == 2


def test_range_selects_the_uncompressed_response(api, port):
    text = b"0123456789" * 100
    coded = (200, FRESH | {"Content-Encoding": "gzip", "Accept-Ranges": "bytes"}, gzip.compress(text))
    api.routes["/v1/ranged"] = lambda request: (
        coded if "gzip" in request.headers["Accept-Encoding"] else (200, FRESH, text)
    )
    assert stored(port, "/ranged", Accept_Encoding="gzip").body == coded[2]
    for first in (0, 500):
        part = call(port, "/ranged", Accept_Encoding="gzip", Range=f"bytes={first}-{first + 9}")
        assert (part.status, part.headers["Content-Encoding"], part.body) == (206, None, text[:10])
    assert len(api.seen("/v1/ranged")) == 2


@pytest.mark.parametrize(("unit", "status", "end"), [("bytes", 206, 10), ("none", 200, None)])
def test_unrequested_gzip_is_cut_only_if_the_origin_offers_ranges(api, port, unit, status, end):
    coded = gzip.compress(b"text")
    api.routes[f"/v1/always-coded/{unit}"] = (200, FRESH | {"Content-Encoding": "gzip", "Accept-Ranges": unit}, coded)
    response = call(port, f"/always-coded/{unit}", Range="bytes=0-9")
    assert (response.status, response.body) == (status, coded[:end])


def test_irregular_heads_are_relayed_in_regular_form(api, port):
    many = {f"X-Field-{number}": "y" for number in range(150)}
    irregular = {"X-Server ": "old", "Content-Disposition": "attachment;\r\n filename=a"}
    api.routes["/v1/irregular"] = (200, FRESH | irregular | many, b"good")
    for _ in range(2):
        with socket.create_connection(("127.0.0.1", port), timeout=30) as caller:
            caller.sendall(b"GET /irregular HTTP/1.0\r\n\r\n")
            lines = [b" ".join(line.split()) for line in caller.makefile("rb")]
        assert {b"x-server: old", b"content-disposition: attachment; filename=a", b"x-field-149: y"} <= set(lines)
        assert lines[-1] == b"good"


def test_change_within_the_second_of_a_fetch_is_seen(api, port):
    # As with nginx, the ETag is derived from the time. uvicorn's `Date` can lag behind it.
    validators = {"ETag": '"5"', "Last-Modified": "Mon, 04 Jan 2027 12:00:05 GMT"}
    job = {"state": b"running", "date": "Mon, 04 Jan 2027 12:00:04 GMT"}
    api.routes["/v1/job"] = lambda request: (
        (304, {}, b"")
        if request.headers["If-None-Match"] or request.headers["If-Modified-Since"]
        else (200, FRESH | validators | {"Date": job["date"]}, job["state"])
    )
    assert call(port, "/job").body == b"running"
    job |= {"state": b"done", "date": "Mon, 04 Jan 2027 12:00:59 GMT"}
    until(lambda: call(port, "/job", Cache_Control="no-cache").body == b"done")
    until(lambda: call(port, "/job", Cache_Control="no-cache") and api.seen("/v1/job")[-1].headers["If-None-Match"])


def test_revalidation_updates_the_headers(api, port):
    api.routes["/v1/revalidated"] = (200, FRESH | {"ETag": '"e"', "X-Left": "9", "X-Kept": "1"}, b"body")
    stored(port, "/revalidated")
    api.routes["/v1/revalidated"] = (304, {"X-Left": "8"}, b"")
    response = call(port, "/revalidated", Cache_Control="no-cache")
    assert (response.body, response.headers["X-Left"], response.headers["X-Kept"]) == (b"body", "8", "1")
    assert api.seen("/v1/revalidated")[-1].headers["If-None-Match"] == '"e"'


@pytest.mark.parametrize("headers", [{}, {"Cookie": "a"}])
def test_links_lead_to_the_host_that_each_caller_used(api, port, headers):
    link = f'<{api.url}/v1/moved?page=2>; rel="next", <https://docs.example/>; rel="help"'
    api.routes["/v1/moved"] = (301, FRESH | {"Link": link, "Location": "/v1/new"}, b"")
    for host in ("one.localhost", "two.localhost:8080"):
        response = call(port, "/moved", Host=host, **headers)
        assert response.headers["Link"] == link.replace(f"{api.url}/v1", f"http://{host}")
        assert response.headers["Location"] == "/new"


def test_large_body_is_streamed_in_bounded_memory(start, own_api):
    [node], chunk, count = start({"url": own_api.url}), b"x" * (1 << 20), 400
    own_api.routes["/large"] = lambda _: (200, FRESH, itertools.repeat(chunk, count))
    before = node.memory_bytes("VmHWM")
    with closing(http.client.HTTPConnection("127.0.0.1", node.proxy_port)) as connection:
        for _ in range(2):
            connection.request("GET", "/large")
            response = connection.getresponse()
            assert all(response.read(len(chunk)) == chunk for _ in range(count))
            assert response.read() == b""
    assert node.memory_bytes("VmHWM") - before < count * len(chunk) / 4
    assert len(own_api.requests) == 2


def test_events_arrive_before_their_stream_ends(api, port):
    received = threading.Event()

    def events():
        yield b"data: 1\n"
        received.wait(60)

    api.routes["/v1/events"] = lambda _: (200, {"Content-Type": "text/event-stream"}, events())
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=15)) as connection:
        connection.request("GET", "/events")
        assert connection.getresponse().readline() == b"data: 1\n"
    received.set()


def test_truncated_body_never_looks_complete(api, port):
    api.routes["/v1/cut"] = (200, FRESH, [b"half", None])
    assert call(port, "/cut").status == 502
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):
        call(port, "/cut", Cache_Control="no-store")


def test_metrics_and_overview_count_outcomes(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults={"soft_timeout": "20s"})
    own_api.routes["/a"] = (200, FRESH, b"a")
    for method, headers in [("GET", {}), ("GET", {}), ("GET", {"If_Match": "*"}), ("PUT", {}), ("TRACE", {})]:
        call(node.proxy_port, "/a", method, **headers)
    [proxy] = json.loads(call(node.client_port, "/v1/overview").body)["proxies"]
    assert proxy["requests"] == {"fetched": 1, "hit": 1, "passed": 1, "write": 1, "failed": 1, "stale": 0}
    assert node.metric("proxy_requests_total", 'proxy="api"') == 5
