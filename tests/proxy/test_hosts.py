"""Without authentication, a node refuses the names that a web page could point at its loopback ports."""

import hashlib
import json
import subprocess

import pytest
from api import FRESH, call, until

FOREIGN = [
    "shop.example",
    "shop.example.:80",
    "localhost.shop.example",
    "127.0.0.1.shop.example",
    "ui.test.example",
]
LOCAL = [
    "localhost",
    "LocalHost.:1",
    "a.localhost",
    "10.0.0.1:80",
    "[::1]:80",
    "cache",
    "host.docker.internal",
]


def statuses(node, host, **headers):
    paths = [
        (node.client_port, "/v1/cluster"),
        (node.admin_port, "/v1/cluster"),
        (node.admin_port, "/ui/"),
        (node.proxy_port, "/a"),
    ]
    return [call(port, path, Host=host, **headers).status for port, path in paths]


@pytest.fixture
def origin(own_api):
    own_api.routes["/a"] = (200, FRESH, b"{}")
    return {"url": own_api.url}


def test_only_local_and_configured_names_are_served(start, origin):
    [node] = start(
        origin | {"headers": {"host": "origin.example:81"}},
        security={"allowed_hosts": ["UI.test", "*.apps.test"]},
        advertise={"client": "node.example:7400"},
    )
    for host in [*LOCAL, "ui.test:443", "a.b.apps.test", "node.example"]:
        assert statuses(node, host) == [200] * 4, host
    for host in [*FOREIGN, "myapps.test"]:
        assert statuses(node, host) == [403] * 4, host
    assert statuses(node, "origin.example") == [403, 403, 403, 200]
    assert (
        b"`security.allowed_hosts`"
        in call(node.client_port, "/v1/kv/a", "PUT", b"1", Host=FOREIGN[0]).body
    )
    assert call(node.client_port, "/v1/kv/a").status == 404
    for path in ("/livez", "/readyz", "/readyz/write", "/metrics", "/version"):
        assert call(node.admin_port, path, Host=FOREIGN[0]).status == 200


def test_http2_and_grpc(start, origin):
    [node] = start(origin)

    def status(port, path, *options):
        curl = [
            "curl",
            "-s",
            "--noproxy",
            "*",
            "-w",
            "\n%{http_code}",
            "-H",
            f"Host: {FOREIGN[0]}",
            *options,
        ]
        return int(
            subprocess.check_output(
                [*curl, f"http://127.0.0.1:{port}{path}"], input=bytes(5)
            )[-3:]
        )

    assert status(node.client_port, "/v1/cluster", "--http2-prior-knowledge") == 403
    assert status(node.proxy_port, "/a", "--http2-prior-knowledge") == 403
    grpc = [
        "/holdfast.v1.ClusterService/Status",
        "-H",
        "Content-Type: application/grpc",
        "--data-binary",
        "@-",
    ]
    assert status(node.client_port, *grpc, "--http1.1") == 403
    assert status(node.client_port, *grpc, "--http2-prior-knowledge") == 200


def test_allowed_hosts_are_checked_and_reloaded(start, origin):
    [node] = start(origin)
    path, new = (node.data_dir.with_suffix(suffix) for suffix in (".yaml", ".new"))

    def allow(host):
        new.write_text(
            json.dumps(
                json.loads(path.read_text()) | {"security": {"allowed_hosts": [host]}}
            )
        )
        new.replace(path)

    allow("https://shop.example")
    until(lambda: "is not a host name" in node.log.read_text())
    assert statuses(node, "shop.example") == [403] * 4
    allow("shop.example")
    until(lambda: statuses(node, "shop.example") == [200] * 4)


def test_insecure_node_serves_any_name(start, origin):
    [node] = start(origin, security={"insecure": True})
    assert statuses(node, FOREIGN[0]) == [200] * 4


def test_node_with_authentication_serves_any_name(start, origin):
    client = {
        "token_sha256": [hashlib.sha256(b"ops").hexdigest()],
        "read": ["*"],
        "admin": True,
    }
    [node] = start(origin, auth={"clients": {"ops": client}})
    assert statuses(node, FOREIGN[0], Authorization="Bearer ops") == [200] * 4
