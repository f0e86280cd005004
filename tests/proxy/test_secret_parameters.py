"""A query parameter that may be a secret is never stored, and its request is otherwise treated as any other."""

import json

import pytest
from api import FRESH, SERVICE_KEY, call, reload, stored, until
from test_protection import holdfast
from test_sessions import keys

TARGETS = [
    "/a?key=hush-1&q=2&signature=hush-2",
    "/a?key=hush-3&q=2&signature=hush-2",
    "/a?AppId=hush-4",
    "/a?%6Bey=hush-5&auth[token]=hush-6",
    "/a?q=1;sig=hush-7",
    "/a?to=/b?code=hush-8",
    f"/a?q={'x' * 2000}&pageToken=hush-9",
]


def echo(request):
    headers = FRESH | {
        "Link": f"<{request.target}&page=2>",
        "Content-Location": request.target,
    }
    return 200, headers, f"{request.target} {request.headers['Authorization']}".encode()


@pytest.mark.parametrize(
    "settings", [{}, {"per_caller": False, "replace_credentials": True}]
)
def test_secret_reaches_the_origin_as_written_and_never_the_disk(
    start, own_api, settings
):
    http = {"url": own_api.url, "headers": {"authorization": SERVICE_KEY}}
    nodes = start(http, nodes=3, proxy=settings, logging={"requests": "on"})
    own_api.routes["/a"] = echo
    for node in nodes:
        for target in TARGETS:
            response = stored(node.proxy_port, target)
            assert response.body.decode() == f"{target} {SERVICE_KEY}"
            assert response.headers["Link"] == f"<{target}&page=2>"
    assert [request.target for request in own_api.requests] == TARGETS
    own_api.routes["/a"] = (503, {}, b"")
    for target in TARGETS:
        response = call(nodes[0].proxy_port, target, Cache_Control="no-cache")
        assert response.body.decode() == f"{target} {SERVICE_KEY}"
    assert [request.target for request in own_api.requests] == 2 * TARGETS

    for node in nodes:
        node.process.kill()
        node.process.wait()
        files = [
            path
            for path in node.data_dir.rglob("*")
            if path.is_file() and path.name != "ballast"
        ]
        kept = b"".join(path.read_bytes() for path in [node.log, *files])
        assert b"api/a?AppId=" in kept
        assert b"hush" not in kept


def test_write_removes_only_the_response_for_its_value(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/a"] = echo
    for value in ("one", "two"):
        stored(node.proxy_port, f"/a?key={value}")
    assert call(node.proxy_port, "/a?key=one", "DELETE").status == 200
    own_api.routes["/a"] = (503, {}, b"")
    assert [
        call(node.proxy_port, f"/a?key={value}").status for value in ("one", "two")
    ] == [503, 200]


def test_private_response_is_not_shared_by_callers_of_one_page(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/a"] = lambda it: (
        200,
        {"Cache-Control": "private, max-age=600"},
        it.headers["X-Request-Id"].encode(),
    )
    for caller in "123":
        assert (
            call(node.proxy_port, "/a?page_token=2", X_Request_Id=caller).body.decode()
            == caller
        )


def test_ignored_parameter_selects_nothing(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"ignore_parameters": ["token"]})
    own_api.routes["/a"] = echo
    assert {stored(node.proxy_port, f"/a?token={value}").body for value in "12"} == {
        b"/a None"
    }


def test_graphql_query_is_parsed_as_written(start, own_api):
    [node] = start(
        {"url": own_api.url}, proxy={"graphql": ["/graphql"], "allow_writes": False}
    )
    own_api.routes["/graphql"] = (200, FRESH, json.dumps({"data": {"a": 1}}).encode())
    assert (
        stored(node.proxy_port, "/graphql?query=query($a:Key=1)%7Ba%7D").status == 200
    )


def test_plain_values_are_deleted_once_they_count_as_secrets(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"plain_parameters": ["key"]})
    own_api.routes["/a"] = echo
    for target in (
        "/a?key=hush",
        f"/a?q={'x' * 2000}&key=hush",
        "/a?page=2",
        "/a?token=hush",
    ):
        stored(node.proxy_port, target)
    stored(node.proxy_port, "/a?key=hush", Cookie="own")
    assert "api/a?key=hush" in keys(node)
    reload(node, plain_parameters=None)
    until(lambda: len(keys(node)) == 2)
    assert [key.partition("=")[0] for key in keys(node)] == [
        "api/a?page",
        "api/a?token",
    ]
    assert "hush" not in holdfast(node, "scan", "--all")
    calls = len(own_api.requests)
    assert call(node.client_port, "/v1/kv/api/a%3Fkey=hush").status != 200
    assert len(own_api.requests) == calls and len(keys(node)) == 2
