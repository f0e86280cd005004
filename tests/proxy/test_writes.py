"""A write reaches the origin once, and removes what it has outdated."""

import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import FRESH, SERVICE_KEY, call, stored, until


def document(api, path):
    """Serves the body of the last PUT."""

    def respond(_):
        bodies = [request.body for request in api.seen(path) if request.method == "PUT"]
        return 200, FRESH | {"Vary": "Accept"}, bodies[-1] if bodies else b"first"

    api.routes[path] = respond


def test_write_invalidates_every_variant_on_every_node(api, ports):
    document(api, "/v1/document")
    for number, writer in enumerate(ports * 2):
        assert call(writer, "/document", "PUT", b"%d" % number).status == 200
        seen = {call(port, "/document", Accept=accept).body for port in ports for accept in "abcd"}
        assert seen == {b"%d" % number}
    writes = [request for request in api.seen("/v1/document") if request.method == "PUT"]
    assert [request.headers["Authorization"] for request in writes] == [SERVICE_KEY] * 6


def test_write_invalidates_its_location(api, port):
    api.routes["/v1/orders/1"] = (404, FRESH, b"")
    assert stored(port, "/orders/1").status == 404
    api.routes |= {"/v1/orders": (201, {"Location": f"{api.url}/v1/orders/1"}, b""), "/v1/orders/1": (200, {}, b"1")}
    assert call(port, "/orders", "POST", b"order").status == 201
    assert call(port, "/orders/1").body == b"1"


def test_failed_write_is_not_repeated_and_keeps_the_response(api, port):
    api.routes["/v1/fragile"] = (200, FRESH, b"good")
    stored(port, "/fragile")
    for failure, status in [((500, {}, b""), 500), (None, 502)]:
        api.routes["/v1/fragile"] = failure
        assert call(port, "/fragile", "POST", b"once").status == status
        assert call(port, "/fragile").body == b"good"
    assert sum(request.method == "POST" for request in api.seen("/v1/fragile")) == 2


def test_disconnected_writer_still_invalidates(api, port):
    api.routes["/v1/abandoned"] = (200, FRESH, b"old")
    stored(port, "/abandoned")
    has_left = threading.Event()
    api.routes["/v1/abandoned"] = lambda _: has_left.wait(30) and (200, FRESH, b"new")
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(b"DELETE /abandoned HTTP/1.1\r\nhost: a\r\n\r\n")
        until(lambda: len(api.seen("/v1/abandoned")) == 2)
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""
    has_left.set()
    until(lambda: call(port, "/abandoned").body == b"new")


def test_write_succeeds_with_frozen_nodes_and_invalidates_when_they_return(start, own_api):
    writer, *others = start({"url": own_api.url}, nodes=3)
    document(own_api, "/a")
    for number, node in enumerate(others):
        stored(node.proxy_port, "/a")
        node.freeze()
        assert call(writer.proxy_port, "/a", "PUT", b"%d" % number).status == 200
        assert call(writer.proxy_port, "/a").body == b"%d" % number
    for node in others:
        node.process.send_signal(signal.SIGCONT)
    until(lambda: all(call(node.proxy_port, "/a").body == b"1" for node in others))


def test_stopping_node_invalidates_its_write_in_flight(start, own_api, stack):
    writer, reader, _ = start({"url": own_api.url}, nodes=3)
    own_api.routes["/a"] = (200, FRESH, b"old")
    stored(reader.proxy_port, "/a")
    ended = threading.Event()
    stack.callback(ended.set)
    own_api.routes["/a"] = lambda request: (request.method == "GET" or ended.wait()) and (200, FRESH, b"new")
    with socket.create_connection(("127.0.0.1", writer.proxy_port)) as connection:
        connection.sendall(b"PUT /a HTTP/1.1\r\nhost: a\r\n\r\n")
        until(lambda: len(own_api.requests) == 2)
        writer.process.terminate()
        until(lambda: call(reader.proxy_port, "/a").body == b"new")


def test_writes_are_refused_until_a_reload_allows_them(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"allow_writes": None})
    document(own_api, "/a")
    for method in ("PUT", "POST", "DELETE", "OPTIONS"):
        assert call(node.proxy_port, "/a", method).status == 405
    assert not own_api.requests
    config = node.log.with_suffix(".yaml")
    config.write_text(config.read_text().replace('"allow_writes": null', '"allow_writes": true'))
    node.process.send_signal(signal.SIGHUP)
    until(lambda: call(node.proxy_port, "/a", "PUT").status == 200)


@pytest.mark.parametrize("method", ["OPTIONS", "PROPFIND", "REPORT", "SEARCH", "QUERY"])
def test_safe_method_invalidates_nothing(api, port, method):
    path = f"/safe/{method}"
    api.routes[f"/v1{path}"] = lambda request: (200, FRESH, request.method.encode() + request.body)
    stored(port, path)
    assert call(port, path, method, b" <all/>").body == f"{method} <all/>".encode()
    assert call(port, path).body == b"GET"
    assert [request.method for request in api.seen(f"/v1{path}")] == ["GET", method]


def test_safe_method_that_names_another_is_a_write(api, port):
    api.routes["/v1/overridden"] = (200, FRESH, b"{}")
    stored(port, "/overridden")
    call(port, "/overridden", "REPORT", X_HTTP_Method_Override="DELETE")
    call(port, "/overridden")
    overrides = [request.headers["X-HTTP-Method-Override"] for request in api.seen("/v1/overridden")]
    assert overrides == [None, "DELETE", None]


def test_concurrent_writes_are_each_seen_on_every_node(api, ports):
    def write_and_read(number):
        path = f"/together/{number}"
        for version in (b"1", b"2", b"3"):
            api.routes["/v1" + path] = (200, FRESH, version)
            assert call(ports[0], path, "PUT", version).status == 200
            assert [call(port, path).body for port in reversed(ports)] == [version] * len(ports)

    with ThreadPoolExecutor(12) as pool:
        list(pool.map(write_and_read, range(12)))
