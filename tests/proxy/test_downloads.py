"""Slow downloads of stored responses take their buffer space once, and keep no other hit waiting."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse

import pytest
from api import FRESH, Api, call, stored, until
from harness.holdfast import Node
from harness.seed import seeded_bytes

# More than a socket buffers, and more than half of the response buffers at this memory limit.
LARGE = 8_000_000
SMALL = 100_000
SETTINGS = {"memory": {"limit": "256MiB"}, "policies": [{"match": "api/*", "max_value_bytes": "8MiB"}]}


def request(stack: ExitStack, node: Node, target: str, headers: dict[str, str] | None = None) -> HTTPConnection:
    connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", node.proxy_port, timeout=30)))
    connection.request("GET", target, headers=headers or {})
    return connection


def download(stack: ExitStack, node: Node, target: str, headers: dict[str, str] | None = None) -> HTTPResponse:
    """Returns a response whose body has not been read."""
    return stack.enter_context(request(stack, node, target, headers).getresponse())


def store(node: Node, api: Api, sizes: dict[str, int], **headers: str) -> dict[str, bytes]:
    bodies = {target: seeded_bytes(size, target) for target, size in sizes.items()}
    for target, body in bodies.items():
        api.routes[target] = (200, FRESH, body)
        stored(node.proxy_port, target, **headers)
    until(lambda: node.metric("answer_in_flight_bytes") == 0)
    return bodies


@pytest.mark.parametrize("headers", [{}, {"Cache-Control": "max-age=600"}])
def test_downloads_of_one_body_share_its_space(
    start: Callable[..., list[Node]], own_api: Api, stack: ExitStack, headers: dict[str, str]
) -> None:
    [node] = start({"url": own_api.url}, **SETTINGS)
    bodies = store(node, own_api, {"/large": LARGE, "/small": SMALL})
    whole = [download(stack, node, "/large", headers) for _ in range(20)]
    resumed = download(stack, node, "/large", headers | {"Range": "bytes=1000-"})
    assert LARGE < node.metric("answer_in_flight_bytes") < LARGE + 2 * SMALL
    assert call(node.proxy_port, "/small").body == bodies["/small"]

    assert [(it.status, it.read() == bodies["/large"]) for it in whole] == [(200, True)] * len(whole)
    assert (resumed.status, resumed.read() == bodies["/large"][1000:]) == (206, True)
    assert len(own_api.requests) == len(bodies)
    until(lambda: node.metric("answer_in_flight_bytes") == 0)


def test_hits_pass_a_body_that_waits_for_space(
    start: Callable[..., list[Node]], own_api: Api, stack: ExitStack
) -> None:
    [node] = start({"url": own_api.url}, **SETTINGS)
    bodies = store(node, own_api, {"/first": LARGE, "/second": LARGE, "/small": SMALL})
    first = download(stack, node, "/first")
    waiting = [request(stack, node, "/second") for _ in range(3)]
    until(lambda: node.metric("requests_in_flight", '"waiting"') == len(waiting))

    assert call(node.proxy_port, "/small").body == bodies["/small"]
    head = call(node.proxy_port, "/second", "HEAD")
    assert (head.status, head.headers["Content-Length"]) == (200, str(LARGE))
    assert node.metric("requests_in_flight", '"waiting"') == len(waiting)

    assert first.read() == bodies["/first"]
    responses = [stack.enter_context(connection.getresponse()) for connection in waiting]
    assert [it.read() == bodies["/second"] for it in responses] == [True] * len(waiting)
    assert len(own_api.requests) == len(bodies)


def test_each_decrypted_copy_takes_space(start: Callable[..., list[Node]], own_api: Api, stack: ExitStack) -> None:
    settings = SETTINGS | {"memory": {"limit": "2GiB"}}
    [node] = start({"url": own_api.url}, proxy={"per_caller": True}, **settings)
    caller = {"Authorization": "Bearer alice"}
    bodies = store(node, own_api, {"/large": LARGE}, **caller)
    copies = [download(stack, node, "/large", caller) for _ in range(3)]
    assert node.metric("answer_in_flight_bytes") > len(copies) * LARGE
    assert [it.read() == bodies["/large"] for it in copies] == [True] * len(copies)
    assert len(own_api.requests) == 1
