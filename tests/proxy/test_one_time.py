"""A response that may not be reused reaches a second caller only if it repeats the stored one."""

import itertools
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import Api, Request, Response, call, stored, until

Start = Callable[..., list]
Answer = tuple[int, dict[str, str], bytes]
CALLERS = 24


def read_at_once(nodes: list, target: str, rounds: int) -> list[Response]:
    ports = itertools.cycle(node.proxy_port for node in nodes)
    with ThreadPoolExecutor(CALLERS) as pool:
        return list(pool.map(lambda port: call(port, target), itertools.islice(ports, CALLERS * rounds)))


@pytest.mark.parametrize(
    ("headers", "padding"),
    [({}, 0), ({"Cache-Control": "no-cache"}, 0), ({"Cache-Control": "max-age=0"}, 0), ({}, 1100 << 10)],
    ids=["unstated", "no-cache", "max-age=0", "large"],
)
def test_each_caller_gets_its_own_ticket(start: Start, own_api: Api, headers: dict[str, str], padding: int) -> None:
    nodes = start({"url": own_api.url}, nodes=3)
    numbers = itertools.count()

    def respond(_: Request) -> Answer:
        number = next(numbers)
        time.sleep(0.05)
        return 200, headers | {"ETag": f'"{number}"'}, b"%d" % number + b" " * padding

    own_api.routes["/ticket"] = respond
    tickets = [int(response.body) for response in read_at_once(nodes, "/ticket", 4)]
    assert len(set(tickets)) == len(tickets) == CALLERS * 4


@pytest.mark.parametrize("status", [200, 304])
def test_nonce_in_a_header_is_not_shared(start: Start, own_api: Api, status: int) -> None:
    nodes = start({"url": own_api.url})
    numbers = itertools.count()

    def respond(request: Request) -> Answer:
        time.sleep(0.05)
        headers = {"ETag": '"1"', "Replay-Nonce": str(next(numbers))}
        return (304, headers, b"") if status == 304 and request.headers["If-None-Match"] else (200, headers, b"{}")

    own_api.routes["/nonce"] = respond
    nonces = [response.headers["Replay-Nonce"] for response in read_at_once(nodes, "/nonce", 3)]
    assert len(set(nonces)) == len(nonces)


def test_released_callers_reach_the_origin_together(start: Start, own_api: Api) -> None:
    nodes = start({"url": own_api.url})
    numbers = itertools.count()
    others = threading.Barrier(CALLERS - 1, timeout=15)

    def respond(_: Request) -> Answer:
        number = next(numbers)
        if number == 0:
            time.sleep(0.5)
        else:
            others.wait()
        return 200, {}, b"%d" % number

    own_api.routes["/ticket"] = respond
    assert sorted(int(response.body) for response in read_at_once(nodes, "/ticket", 1)) == list(range(CALLERS))


@pytest.mark.parametrize("validator", [{}, {"ETag": '"1"'}], ids=["same body", "304"])
def test_node_shares_an_unchanged_page(start: Start, own_api: Api, validator: dict[str, str]) -> None:
    nodes = start({"url": own_api.url}, nodes=3)
    numbers = itertools.count()

    def respond(request: Request) -> Answer:
        time.sleep(2)
        headers = {"Cache-Control": "no-cache", "X-Request-Id": str(next(numbers))} | validator
        return (304, headers, b"") if request.headers["If-None-Match"] else (200, headers, b"page")

    own_api.routes["/page"] = respond
    call(nodes[-1].proxy_port, "/page")
    until(lambda: all(node.metric("memory_entries") for node in nodes))
    assert {response.body for response in read_at_once(nodes[:1], "/page", 1)} == {b"page"}
    assert len(own_api.requests) <= CALLERS // 2


@pytest.mark.parametrize(("window", "expected"), [(None, b"new"), ("1h", b"old")])
def test_read_after_an_invalidation_waits_unless_the_policy_sets_a_window(
    start: Start, own_api: Api, window: str | None, expected: bytes
) -> None:
    nodes = start(
        {"url": own_api.url},
        proxy={"allow_writes": False},
        policies=[{"match": "api/*", "stale_while_revalidate": window}],
    )
    headers = {"Cache-Control": "max-age=600, stale-while-revalidate=600"}
    own_api.routes["/a"] = (200, headers, b"old")
    stored(nodes[0].proxy_port, "/a")
    own_api.routes["/a"] = lambda _: time.sleep(1) or (200, headers, b"new")
    assert call(nodes[0].client_port, "/v1/invalidate", "POST", '{"key": "api/a"}').status == 200
    assert call(nodes[0].proxy_port, "/a").body == expected
