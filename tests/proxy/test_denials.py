"""A denial ends a stored response, unless the origin denies every URL for a moment."""

import time
from collections.abc import Callable

import pytest
from api import DEFAULTS, SERVICE_KEY, Api, call

Start = Callable[..., list]
DOWN = (503, {}, b"down")
PATHS = [f"/records/{number}" for number in range(12)]


def statuses(port: int, paths: list[str], **headers: str) -> set[int]:
    return {call(port, path, **headers).status for path in paths}


@pytest.mark.parametrize("status", [403, 404, 410, 451])
@pytest.mark.parametrize("others", ["read", "unread", "none"])
def test_outage_does_not_bring_a_denied_response_back(start: Start, own_api: Api, status: int, others: str) -> None:
    nodes = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    port, kept = nodes[0].proxy_port, [] if others == "none" else PATHS
    own_api.routes = dict.fromkeys([*kept, "/secret"], (200, {}, b"content"))
    assert statuses(port, list(own_api.routes)) == {200}
    own_api.routes["/secret"] = (status, {}, b"no")
    assert call(port, "/secret")[::2] == (status, b"no")
    if others == "read":
        assert statuses(port, kept) == {200}

    own_api.routes = dict.fromkeys(own_api.routes, DOWN)
    for node in nodes:
        assert call(node.proxy_port, "/secret")[::2] == ((status, b"no") if status in (404, 410) else (503, b"down"))
    assert statuses(port, kept) <= {200}


@pytest.mark.parametrize(
    ("status", "caller"), [(401, {}), (403, {}), (404, {}), (404, {"Authorization": "Bearer ada"})]
)
def test_brief_denial_of_every_url_keeps_the_fallback(
    start: Start, own_api: Api, status: int, caller: dict[str, str]
) -> None:
    follower, *_ = start({"url": own_api.url, "headers": {"authorization": SERVICE_KEY}}, nodes=3, **DEFAULTS)
    for answer, expected in [((200, {}, b"content"), 200), ((status, {}, b"no"), status), (DOWN, 200)]:
        own_api.routes = dict.fromkeys(PATHS, answer)
        for _ in range(2):
            assert statuses(follower.proxy_port, PATHS, **caller) == {expected}


def test_brief_denial_keeps_a_fallback_that_the_follower_had_yet_to_get(start: Start, own_api: Api) -> None:
    follower, _, leader = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    own_api.routes = dict.fromkeys(PATHS, (200, {}, b"content"))
    assert statuses(leader.proxy_port, PATHS) == {200}
    # The leader commits the last response later, with a group.
    own_api.routes = dict.fromkeys(PATHS, (404, {}, b"no"))
    assert statuses(follower.proxy_port, [PATHS[-1], *reversed(PATHS)]) == {404}
    own_api.routes = dict.fromkeys(PATHS, DOWN)
    assert statuses(follower.proxy_port, PATHS) == {200}


def test_denied_response_is_not_served_in_a_hang(start: Start, own_api: Api, hang: Callable) -> None:
    [node] = start({"url": own_api.url}, proxy={"response_timeout": "6s"}, **DEFAULTS)
    own_api.routes = dict.fromkeys(PATHS, (200, {}, b"content"))
    assert statuses(node.proxy_port, PATHS) == {200}
    own_api.routes[PATHS[0]] = (403, {}, b"no")
    assert call(node.proxy_port, PATHS[0]).status == 403
    own_api.routes = dict.fromkeys(PATHS, hang)
    assert call(node.proxy_port, PATHS[0]).status == 504


@pytest.mark.parametrize("status", [403, 404])
def test_denial_in_a_refresh_ends_a_fresh_response(start: Start, own_api: Api, status: int) -> None:
    [node] = start({"url": own_api.url}, **DEFAULTS)
    own_api.routes["/a"] = (200, {"Cache-Control": "max-age=600"}, b"content")
    assert call(node.proxy_port, "/a").status == 200
    own_api.routes["/a"] = (status, {}, b"no")
    assert call(node.proxy_port, "/a", Cache_Control="no-cache").status == status
    assert call(node.proxy_port, "/a").status == status
    time.sleep(2)
    assert len(own_api.requests) <= 4
