"""Remedies in the note of `check` on proxied responses that would not survive an outage."""

import json
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from api import FRESH, Api, call
from clusters import Clusters
from nodes import merged, until


def slow_body(_: object) -> object:
    def chunks() -> Iterator[bytes]:
        for _ in range(8):
            time.sleep(0.25)
            yield b"1"

    return 200, FRESH, chunks()


class Case(NamedTuple):
    response: object
    remedy: str
    changes: dict[str, Any]
    request: dict[str, Any] = {}
    config: dict[str, Any] = {}


def proxy(**settings: object) -> dict[str, Any]:
    return {"proxies": {"api": settings}}


def policy(**settings: str) -> dict[str, Any]:
    return {"policies": [{"match": "api/*", "upstream": "api", **settings}]}


def fetch_timeout(timeout: str) -> dict[str, Any]:
    return {"upstreams": {"api": {"fetch_timeout": timeout}}}


QUERY = {"method": "POST", "body": b'{"query": "{me}"}', "Content_Type": "application/json"}
PUBLIC, ALL = ("`fallback: public`", proxy(fallback="public")), ("`fallback: all`", proxy(fallback="all"))
CASES = {
    "revalidate": Case((200, {"Cache-Control": "no-cache"}, b"{}"), *PUBLIC),
    "status": Case((404, {}, b"{}"), *PUBLIC),
    "tags": Case((200, FRESH | {"Cache-Tag": ",".join(map(str, range(65)))}, b"{}"), *PUBLIC),
    "no_store": Case((200, {"Cache-Control": "no-store"}, b"{}"), *ALL),
    "private": Case((200, {"Cache-Control": "private"}, b"{}"), *ALL),
    "cookie": Case((200, {"Set-Cookie": "session=1"}, b"{}"), *ALL),
    "credential": Case((200, FRESH, b"{}"), "`per_caller: true`", proxy(per_caller=True), {"Authorization": "own"}),
    "post": Case((200, FRESH, b'{"data": {}}'), "`graphql`", proxy(graphql=["/graphql", "/second"]), QUERY),
    "too_large": Case((200, FRESH, b"1" * 2_000_000), "`max_value_bytes`", policy(max_value_bytes="8MiB")),
    "streamed": Case(slow_body, "`fetch_timeout`", fetch_timeout("20s"), config=fetch_timeout("1s")),
    "policy": Case(
        (200, {}, b"{}"),
        "`stale_if_error`",
        policy(stale_if_error="1d"),
        config=policy(stale_if_error="1s", stale_while_revalidate="1s"),
    ),
}


@pytest.mark.parametrize("cause", CASES)
def test_setting_protects_the_response(clusters: Clusters, origin: Api, cause: str) -> None:
    case = CASES[cause]
    origin.routes["/graphql"] = origin.routes["/second"] = case.response
    unprotecting = proxy(upstream="api", allow_writes=True, fallback="none", per_caller=False)
    config = {"upstreams": {"api": {"http": {"url": origin.url}}}} | unprotecting
    [node] = clusters.start(1, **merged(config, case.config))
    port = node.server.proxy_port
    working = call(port, "/graphql", **case.request)

    def causes() -> dict[str, Any]:
        proxies = json.loads(node.attempt("holdfast check -o json")[1]).get("unprotected_proxies", [])
        return {it["cause"]: it for proxy in proxies for it in proxy["causes"]}

    noted = until(causes, node.log)
    assert case.remedy in noted[cause]["remedy"]
    node.reload(**case.changes)
    node.until_logged("reloaded")
    # The first URL may keep its treatment for a minute.
    assert call(port, "/second", **case.request).body == working.body
    # A slow commit hands the response over before it is stored.
    until(lambda: "api/second" in node.run("holdfast scan"), node.log)
    call(port, "/second", **case.request)
    assert node.server.metric("proxy_responses_total", 'unprotected="none"') > 0

    origin.close()
    served = call(port, "/second", **case.request)
    assert (served.status, served.body) == (working.status, working.body)
