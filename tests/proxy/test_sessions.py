"""A header that holds a session is treated as a cookie is, and none that may select a response is ignored."""

import json

import pytest
from api import FRESH, SERVICE_KEY, call, reload, stored, until
from test_protection import causes, holdfast

SESSIONS = ["X-JFrog-Art-Api", "X-Metabase-Session", "vmware-api-session-id", "Unleash-InstanceId", "X-Token-V2"]


def echo(*names):
    return lambda request: (200, FRESH, json.dumps([request.headers[name] for name in names]).encode())


def keys(node):
    return [entry["key"] for entry in json.loads(holdfast(node, "scan", "api/", "-o", "json"))["entries"]]


def test_session_is_neither_stored_nor_shown_and_keeps_the_upstreams_credential(start, own_api):
    http = {"url": own_api.url, "headers": {"authorization": SERVICE_KEY}}
    nodes = start(http, nodes=3, proxy={"replace_credentials": True})
    reads = [(name, f"secret-of-{user}") for name in SESSIONS for user in range(6)]
    for name, secret in reads:
        own_api.routes[f"/{name}"] = echo(name, "Authorization")
        assert json.loads(stored(nodes[0].proxy_port, f"/{name}", **{name: secret}).body) == [secret, SERVICE_KEY]
    assert set(causes(nodes[0])) == {"miss"}
    own_api.close()
    for name, secret in reads:
        assert json.loads(call(nodes[-1].proxy_port, f"/{name}", **{name: secret}).body) == [secret, SERVICE_KEY]
    for name in SESSIONS:
        assert call(nodes[0].proxy_port, f"/{name}").status == 502
        inspected = call(nodes[0].client_port, f"/v1/inspect/api/{name}").body
        assert b"#u" in inspected and b"secret-of" not in inspected
    files = [path for path in nodes[0].data_dir.rglob("*") if path.is_file() and path.name != "ballast"]
    contents = b"".join(path.read_bytes() for path in files)
    assert b"api/X-Token-V2" in contents and b"secret-of" not in contents


def test_session_that_was_stored_under_earlier_settings_is_deleted(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"vary_headers": ["all", "x-metabase-session"]})
    own_api.routes["/me"] = own_api.routes["/open"] = echo("X-Metabase-Session")
    for user in range(12):
        stored(node.proxy_port, "/me", X_Metabase_Session=str(user))
    stored(node.proxy_port, "/open")
    assert "new_header" not in causes(node)
    assert len(keys(node)) == 13
    reload(node, vary_headers=None)
    until(lambda: keys(node) == ["api/open"])


@pytest.mark.parametrize(
    ("ignored", "name", "is_shared"),
    [
        ([], "npm-session", True),
        (["x-session-*"], "X-Session-Id", True),
        (["unleash-instanceid"], "Unleash-InstanceId", True),
        (["x-*"], "X-Metabase-Session", False),
        *(([], name, False) for name in ("Priority", "X-Client-OS", "X-Client-Ver", "X-Envoy-External-Address")),
    ],
)
def test_callers_share_only_what_no_header_selects(start, own_api, ignored, name, is_shared):
    [node] = start({"url": own_api.url}, proxy={"ignore_headers": ignored or None})
    own_api.routes["/a"] = echo(name)
    stored(node.proxy_port, "/a", **{name: "1"})
    assert json.loads(call(node.proxy_port, "/a", **{name: "2"}).body) == ["1" if is_shared else "2"]
