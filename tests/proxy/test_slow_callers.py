"""A caller that stops reading or sending keeps nothing from the others."""

import socket
import subprocess
import time

import pytest
from api import FRESH, call, stored, until
from harness.holdfast import under_test
from harness.seed import seeded_bytes

# Each budget has 12 MiB at this limit.
SMALL_NODE = {"memory": {"limit": "256MiB"}}
NO_STORE = {"Cache-Control": "no-store"}


def send(stack, node, request):
    """Returns a connection that has sent `request`, and buffers little of the response."""
    connection = stack.enter_context(socket.socket())
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.settimeout(30)
    connection.connect(("127.0.0.1", node.proxy_port))
    connection.sendall(request.encode())
    return connection


def stall_download(stack, node, target):
    connection = send(stack, node, f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert connection.recv(12) == b"HTTP/1.1 200"


def stall_upload(stack, node):
    return send(
        stack,
        node,
        "PUT /file HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\nstart",
    )


def in_two_parts(size, pause=0.3):
    """A route whose body is still arriving when its caller gets the head."""

    def chunks():
        yield bytes(size // 2)
        time.sleep(pause)
        yield bytes(size // 2)

    return lambda _: (200, FRESH, chunks())


def check(node):
    command = [
        under_test("holdfast"),
        "--endpoints",
        f"127.0.0.1:{node.client_port}",
        "check",
    ]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=False
    ).stdout


def test_stalled_relays_delay_no_other_response(start, own_api, stack):
    [node] = start({"url": own_api.url}, proxy={"bypass": ["/*"]}, **SMALL_NODE)
    body = seeded_bytes(3_000_000, "other")
    own_api.routes["/image"] = (200, NO_STORE, bytes(50_000_000))
    own_api.routes["/other"] = (200, NO_STORE, body)
    for _ in range(60):
        stall_download(stack, node, "/image")
    assert call(node.proxy_port, "/other").body == body
    assert "its budget for relays is exhausted" in check(node)


def test_stalled_downloads_of_whole_bodies_do_not_stop_storing(start, own_api, stack):
    """The budget for bodies has room for two of them, and the response buffers for one beside the largest hit."""
    [node] = start({"url": own_api.url}, memory={"limit": "576MiB"})
    own_api.routes["/package"] = in_two_parts(7_500_000)
    for number in range(2):
        stall_download(stack, node, f"/package?{number}")
        until(
            lambda n=number: (
                call(
                    node.proxy_port,
                    f"/package?{n}",
                    "HEAD",
                    Cache_Control="only-if-cached",
                )[0]
                == 200
            )
        )
    assert len(stored(node.proxy_port, "/package?last").body) == 7_500_000
    own_api.close()
    assert len(call(node.proxy_port, "/package?last").body) == 7_500_000
    assert node.metric("budget_refusals_total") == 0


@pytest.mark.parametrize(("limit", "is_exhausted"), [("256MiB", True), ("2GiB", False)])
def test_exhausted_body_budget_is_named(start, own_api, stack, limit, is_exhausted):
    [node] = start({"url": own_api.url}, memory={"limit": limit})
    own_api.routes["/package"] = in_two_parts(8_000_000)
    stall_download(stack, node, "/package?stalled")
    assert len(call(node.proxy_port, "/package").body) == 8_000_000
    assert ("its budget for bodies is exhausted" in check(node)) == is_exhausted


@pytest.mark.parametrize("headers", [FRESH, NO_STORE])
def test_small_chunks_are_merged(start, own_api, stack, headers):
    [node] = start({"url": own_api.url})
    rows = [b"%09d\n" % number for number in range(20_000)]

    def chunks():
        yield b"head\n"
        time.sleep(0.3)
        # One write of the origin, in which each row is a chunk.
        framed = b"".join(b"a\r\n%s\r\n" % row for row in rows)
        own_api.connections[-1].sendall(framed)

    own_api.routes["/export"] = lambda _: (200, headers, chunks())
    connection = send(
        stack,
        node,
        "GET /export HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
    )
    received = b"".join(iter(lambda: connection.recv(1 << 16), b""))
    parts = received.partition(b"\r\n\r\n")[2].split(b"\r\n")[1::2]
    assert b"".join(parts) == b"head\n" + b"".join(rows)
    assert len(parts) < len(rows) / 10


def test_stalled_uploads_return_their_turns(start, own_api, stack):
    nodes = start({"url": own_api.url}, upstream={"max_concurrent": 2}, nodes=3)
    own_api.routes["/a"] = (200, {}, b"ok")
    for node in (nodes[0], nodes[-1]):
        stall_upload(stack, node)
    until(lambda: len(own_api.connections) == 2)
    assert [
        call(nodes[-1].proxy_port, "/a", method).status for method in ("GET", "POST")
    ] == [200, 200]


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_unfinished_upload_is_the_callers_error(start, own_api, stack, is_abandoned):
    [node] = start({"url": own_api.url}, proxy={"response_timeout": "2s"})
    upload = stall_upload(stack, node)
    until(lambda: own_api.connections)
    if is_abandoned:
        upload.close()
    until(lambda: node.metric("upstream_calls_total") == 1)
    assert node.metric("upstream_calls_total", 'code="caller_error"') == 1
