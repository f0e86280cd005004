"""An unchanged response costs a small write, and callers still get its latest headers."""

import gzip
import itertools
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from email.utils import formatdate

import pytest
from api import FRESH, Api, Request, Response, call, reload, stored, until
from harness.holdfast import Node
from harness.process import restart
from harness.seed import seeded_bytes

Reply = tuple[int, dict[str, str], bytes]
BODY = seeded_bytes(500_000)
ETAG = {"ETag": '"1"'}
# Waiters get their response from the commit, however slow that is.
PATIENT = {"soft_timeout": "20s", "min_refresh_interval": "1ms"}
POST = {"method": "POST", "body": b'{"query": "{ a }"}', "Content_Type": "application/json"}
# The origin's headers and body, and the caller's request.
KINDS = {
    "etag": (ETAG, BODY, {}),
    "no-validator": ({}, BODY, {}),
    "gzip": (ETAG | {"Content-Encoding": "gzip"}, gzip.compress(BODY), {"Accept_Encoding": "gzip"}),
    "caller": (ETAG, BODY, {"Authorization": "token ada"}),
    "caller-no-validator": ({}, BODY, {"Authorization": "token ada"}),
    "graphql": ({}, b'{"data": "%s"}' % BODY[:250_000].hex().encode(), POST),
}


@pytest.fixture(scope="module")
def nodes(start_for_module: Callable[..., list[Node]]) -> list[Node]:
    proxy = {"per_caller": True, "fallback": "all", "graphql": ["/small/graphql"]}
    return start_for_module({}, proxy=proxy, policy_defaults=PATIENT, nodes=3)


def unchanged(headers: dict[str, str], body: bytes) -> Callable[[Request], Reply]:
    """Returns a route whose responses are numbered, and differ in headers that no cache can know."""
    numbers = itertools.count()

    def respond(request: Request) -> Reply:
        own = {"Date": formatdate(usegmt=True), "Acme-Trace": str(uuid.uuid4()), "X-Number": str(next(numbers))}
        if request.headers["If-None-Match"]:
            return 304, FRESH | headers | own, b""
        return 200, FRESH | headers | own, body

    return respond


def refetch(port: int, path: str, **request: object) -> Response:
    return call(port, path, Cache_Control="no-cache", **request)


def cached(port: int, path: str, **request: object) -> Response:
    return call(port, path, Cache_Control="only-if-cached", **request)


def settle(nodes: list[Node]) -> None:
    """Waits until all nodes have what the leader has applied."""
    applied = nodes[-1].metric("applied_index")
    until(lambda: all(node.metric("applied_index") >= applied for node in nodes))


def total(nodes: list[Node], name: str, label: str) -> float:
    return sum(sum(node.samples(name, label)) for node in nodes)


@pytest.mark.parametrize("kind", KINDS)
def test_unchanged_body_is_not_written_again(api: Api, nodes: list[Node], ports: list[int], kind: str) -> None:
    (headers, body, request), path, rounds = KINDS[kind], f"/small/{kind}", 20
    api.routes[path] = unchanged(headers, body)
    stored(ports[0], path, **request)
    settle(nodes)

    def counts() -> list[float]:
        return [total(nodes, "commits_total", '"revalidated"'), total(nodes, "upstream_calls_total", '"304"')]

    before, written = counts(), nodes[0].io_bytes("wchar")
    for _ in range(rounds):
        assert refetch(ports[-1], path, **request).body == body
    settle(nodes)
    # The allowance covers the follower's metric pages, and a flush of the first bodies.
    assert nodes[0].io_bytes("wchar") - written < rounds * len(body) / 2
    assert counts() == [before[0] + rounds, before[1] + (rounds if "ETag" in headers else 0)]
    for port in ports:
        response = cached(port, path, **request)
        assert (response.body, response.headers["X-Number"]) == (body, str(rounds))


@pytest.mark.parametrize("caller", [{}, {"Authorization": "token ada"}], ids=["shared", "caller"])
@pytest.mark.parametrize("size", [10, 100_000])
def test_every_node_serves_the_latest_headers(
    api: Api, nodes: list[Node], ports: list[int], caller: dict[str, str], size: int
) -> None:
    path, body = f"/headers/{size}/{len(caller)}", BODY[:size]
    expected = FRESH | ETAG | {"X-Kept": "1"}
    api.routes[path] = (200, expected | {"Age": "300"}, body)
    stored(ports[0], path, **caller)
    for changed in [
        {"Expires": "Fri, 01 Jan 2038 00:00:00 GMT", "Access-Control-Allow-Origin": "*"},
        {"Cache-Control": "max-age=900", "Link": "<https://docs.example/>; rel=help"},
        {"Access-Control-Allow-Origin": "https://a.example", "Content-Language": "de"},
    ]:
        sent = changed | {"Date": formatdate(usegmt=True)}
        api.routes[path], expected = (304, sent, b""), expected | sent
        responses = [refetch(ports[0], path, **caller)]
        settle(nodes)
        for response in responses + [cached(port, path, **caller) for port in ports]:
            assert ({name: response.headers[name] for name in expected}, response.body) == (expected, body)
            assert int(response.headers["Age"]) < 300
    assert call(ports[0], path, Range="bytes=-3", If_Range='"1"', **caller).body == body[-3:]
    assert call(ports[0], path, "HEAD", **caller).headers["Content-Length"] == str(size)
    assert call(ports[0], path, If_None_Match='"1"', **caller).headers["Cache-Control"] == "max-age=900"


@pytest.mark.parametrize("caller", [{}, {"Authorization": "token ada"}], ids=["shared", "caller"])
def test_new_body_of_equal_size_replaces_the_old(api: Api, port: int, caller: dict[str, str]) -> None:
    path = f"/replaced/{len(caller)}"
    for body in (BODY, BODY, BODY[:-1] + bytes([BODY[-1] ^ 1]), BODY):
        api.routes[path] = unchanged({}, body)
        assert refetch(port, path, **caller).body == body


def test_variants_are_revalidated_apart(api: Api, port: int) -> None:
    routes = {name: unchanged(ETAG | {"Vary": "X-Language"}, name.encode() + BODY) for name in ("de", "fr")}
    api.routes["/varied"] = lambda request: routes[request.headers["X-Language"]](request)
    for name in routes:
        stored(port, "/varied", X_Language=name)
    refetch(port, "/varied", X_Language="fr")
    for name, number in [("de", "0"), ("fr", "1")]:
        response = cached(port, "/varied", X_Language=name)
        assert (response.body, response.headers["X-Number"]) == (name.encode() + BODY, number)


@pytest.mark.parametrize("sharing", [{"vary_headers": []}, {"ignore_headers": ["x-workspace"]}])
@pytest.mark.parametrize("second", [{"X_Workspace": "south"}, {}], ids=["tenant", "anonymous"])
def test_304_files_no_body_under_another_request(
    start: Callable[..., list[Node]], own_api: Api, sharing: dict[str, list[str]], second: dict[str, str]
) -> None:
    [node] = start({"url": own_api.url}, proxy=sharing, policy_defaults=PATIENT)
    own_api.routes["/plan"] = lambda request: unchanged(ETAG, request.headers.get("X-Workspace", "").encode())(request)
    stored(node.proxy_port, "/plan", X_Workspace="north")
    assert refetch(node.proxy_port, "/plan", **second).body == b"north"
    reload(node, **dict.fromkeys(sharing))
    assert call(node.proxy_port, "/plan", **second).body == second.get("X_Workspace", "").encode()


def test_unchanged_copy_is_revalidated(api: Api, nodes: list[Node], port: int) -> None:
    body, before = BODY[:2_000], total(nodes, "commits_total", '"revalidated"')
    api.routes["/copied"] = unchanged({"Cache-Control": "no-store"}, body)
    until(lambda: call(port, "/copied").body == body and total(nodes, "commits_total", '"revalidated"') > before)
    settle(nodes)
    api.routes["/copied"] = (503, {}, b"down")
    response = call(port, "/copied")
    assert response.body == body
    assert int(response.headers["X-Number"]) > 0


def test_restart_keeps_the_latest_headers(start: Callable[..., list[Node]], own_api: Api, stack: ExitStack) -> None:
    started = start({"url": own_api.url}, policy_defaults=PATIENT)
    own_api.routes["/a"] = unchanged(ETAG, BODY)
    for number in (0, 2):
        for _ in range(2):
            refetch(started[0].proxy_port, "/a")
        [node] = started = restart(started, stack)
        node.wait_until_ready(node.is_writable)
        response = cached(node.proxy_port, "/a")
        assert (response.body, response.headers["X-Number"]) == (BODY, str(number + 1))


def test_sweep_during_the_fetch_costs_no_second_call(start: Callable[..., list[Node]], own_api: Api) -> None:
    no_windows = {"stale_while_revalidate": "0s", "stale_if_error": "0s"}
    [node] = start({"url": own_api.url}, policy_defaults=PATIENT | no_windows)
    own_api.routes["/a"] = (200, {"Cache-Control": "max-age=5"}, BODY)
    stored(node.proxy_port, "/a")

    def respond_after_the_sweep(_: Request) -> Reply:
        until(lambda: node.metric("memory_entries") == 0)
        return 200, FRESH, BODY

    own_api.routes["/a"] = respond_after_the_sweep
    assert refetch(node.proxy_port, "/a").body == BODY
    assert cached(node.proxy_port, "/a").headers["Cache-Control"] == FRESH["Cache-Control"]
    assert len(own_api.seen("/a")) == 2
