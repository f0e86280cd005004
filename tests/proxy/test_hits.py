"""Hits on one connection stay apart, although they share parsed heads and a remembered token."""

import base64
import hashlib
import signal
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection

import pytest
from api import FRESH, Api, Request, Response, call, read_counters, stored, timeless_head, until
from harness.holdfast import Node


def get(connection: HTTPConnection, target: str, headers: dict[str, str]) -> Response:
    connection.request("GET", target, headers=headers)
    response = connection.getresponse()
    return Response(response.status, response.headers, response.read())


@pytest.mark.parametrize("size", [10, 20_000])
def test_each_hit_has_its_own_head_and_counts_once(start: Callable[..., list[Node]], own_api: Api, size: int) -> None:
    def respond(request: Request) -> tuple[int, dict[str, str], bytes]:
        number, language = int(request.target.partition("=")[2]), request.headers["X-Language"]
        name = f"{number}-{language}"
        headers = {"ETag": f'"{name}"', "Vary": "X-Language", f"X-Kind-{number % 3}": name}
        return 200, FRESH | headers, name.encode().ljust(size)

    [node] = start({"url": own_api.url})
    own_api.routes["/a"] = respond
    reads = [(f"/a?n={number}", language) for language in ("de", "en") for number in range(6)]
    fetched = [stored(node.proxy_port, target, X_Language=language) for target, language in reads]

    def counts() -> list[float]:
        return [node.metric("proxy_requests_total", '"hit"'), node.metric("requests_total", '"Get"')]

    def fields(response: Response) -> list[tuple[str, str]]:
        return [field for field in response.headers.items() if field[0] not in {"age", "cache-status"}]

    before = counts()
    with closing(HTTPConnection("127.0.0.1", node.proxy_port, timeout=30)) as connection:
        for (target, language), first in zip(reads, fetched, strict=True):
            headers, tag = {"X-Language": language}, f'"{target.partition("=")[2]}-{language}"'
            hit = get(connection, target, headers | {"If-None-Match": '"0-fr"'})
            assert (hit.status, hit.headers["ETag"], fields(hit), hit.body) == (200, tag, fields(first), first.body)
            assert get(connection, target, headers | {"If-None-Match": tag}).status == 304
    assert counts() == [count + 2 * len(reads) for count in before]
    assert len(own_api.requests) == len(reads)


def test_open_connection_loses_a_revoked_token(start: Callable[..., list[Node]], own_api: Api) -> None:
    old, new = (hashlib.sha256(token).hexdigest() for token in (b"old-token", b"new-token"))
    [node] = start({"url": own_api.url}, auth={"clients": {"web": {"token_sha256": [old], "read": ["api/*"]}}})
    own_api.routes["/a"] = (200, FRESH, b"a")
    stored(node.proxy_port, "/a", Authorization="Bearer old-token")

    def forms(token: str) -> list[dict[str, str]]:
        basic = "Basic " + base64.b64encode(f"user:{token}".encode()).decode()
        return [{"Authorization": basic}, {"X-Api-Key": token}, {"Authorization": f"Bearer {token}"}]

    with closing(HTTPConnection("127.0.0.1", node.proxy_port, timeout=30)) as connection:
        for valid, invalid in zip(forms("old-token"), forms("new-token"), strict=True):
            statuses = [get(connection, "/a", headers).status for headers in (valid, valid, invalid, {}, valid)]
            assert statuses == [200, 200, 401, 401, 200]
        config = node.log.with_suffix(".yaml")
        config.write_text(config.read_text().replace(old, new))
        node.process.send_signal(signal.SIGHUP)
        until(lambda: call(node.proxy_port, "/a", Authorization="Bearer new-token").status == 200)
        for revoked, valid in reversed(list(zip(forms("old-token"), forms("new-token"), strict=True))):
            assert [get(connection, "/a", headers).status for headers in (revoked, valid)] == [401, 200]
    assert len(own_api.requests) == 1


@pytest.mark.parametrize(("per_caller", "body"), [(True, None), (False, b"query"), (True, b"query")])
def test_caller_and_post_hits_match_the_main_path(
    start: Callable[..., list[Node]], own_api: Api, per_caller: bool, body: bytes | None
) -> None:
    def respond(request: Request) -> tuple[int, dict[str, str], bytes]:
        name = f"{request.headers['Authorization']} {request.headers['X-Language']}"
        return 200, FRESH | {"ETag": f'"{name}"', "Vary": "X-Language"}, name.encode() + request.body

    [node] = start({"url": own_api.url}, proxy={"per_caller": per_caller, "post_reads": ["/a"]})
    own_api.routes["/a"] = respond

    def observe(headers: dict[str, str]) -> tuple[int, list[tuple[str, str]], bytes, Counter[str]]:
        before = read_counters(node)
        response = call(node.proxy_port, "/a", "POST" if body else "GET", body, **headers)
        return response.status, timeless_head(response), response.body, read_counters(node) - before

    callers = [{"Authorization": "token ada"}, {"Authorization": "token bob"}] if per_caller else [{}]
    reads = [caller | {"X-Language": language} for caller in callers for language in ("de", "en")]
    for headers in reads:
        stored(node.proxy_port, "/a", method="POST" if body else "GET", body=body, **headers)
    for headers in reads:
        for condition in ({}, {"Range": "bytes=1-"}, {"If-None-Match": "*"}):
            hit = observe(headers | condition)
            # The fast path declines any `max-age`.
            assert hit == observe(headers | condition | {"Cache-Control": "max-age=3600"})
            assert any('"hit"' in series for series in hit[-1])
    assert len(own_api.requests) == len(reads)
