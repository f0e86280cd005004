"""No request leaves the upstream's base URL, and a configuration that cannot work is refused."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from api import FRESH, call


@pytest.mark.parametrize("target", ["/../up", "/a/%2e%2e/%2E./up", "/..%2fup", "/..%5cup", "/%252e%252e/up", "/..;/up"])
def test_path_cannot_climb(api, port, target):
    for method, headers in [("GET", {}), ("GET", {"Cookie": "a"}), ("PUT", {})]:
        assert call(port, target, method, **headers).status == 400
    assert not any(request.target.endswith("up") for request in api.requests)


@pytest.mark.parametrize("credential", [{}, {"Cookie": "a"}])
def test_request_cannot_choose_its_host_or_method(api, own_api, port, credential):
    other = own_api.url.removeprefix("http://")
    api.routes["/v1/aimed"] = (302, {"Location": own_api.url}, b"")
    headers = {"Host": other, "X-Forwarded-Host": other, "X-Original-URL": "/up", "X-HTTP-Method-Override": "DELETE"}
    assert call(port, f"{own_api.url}/aimed", **headers, **credential).headers["Location"] == own_api.url
    sent = api.seen("/v1/aimed")[-1].headers
    assert [sent[name] for name in headers] == [api.url.removeprefix("http://"), None, None, None]
    assert call(port, f"//{other}/", **credential).status == 404
    assert call(port, other, "CONNECT").status == 501
    assert call(port, "/aimed", "TRACE").status == 501
    assert call(port, "/aimed", "PUT", X_Amz_Copy_Source="/other/object").status == 400
    assert not own_api.requests


def test_stored_request_cannot_name_another_url(api, nodes):
    api.routes["/v1/planted"] = (200, FRESH, b"its own")
    value, port = b"GET /forbidden HTTP/1.1\r\n\r\nHTTP/1.1 200\r\n\r\n", nodes[0].client_port
    assert call(port, "/v1/kv/api/planted", "PUT", value, Content_Type="application/vnd.holdfast.response").status < 300
    assert call(port, "/v1/kv/api/planted", Cache_Control="no-cache").body.endswith(b"its own")
    assert not api.seen("/v1/forbidden")


def test_value_that_is_no_response_is_replaced(api, nodes):
    api.routes["/v1/overwritten"] = (200, FRESH, b"real")
    assert call(nodes[0].client_port, "/v1/kv/api/overwritten", "PUT", b"junk").status < 300
    assert call(nodes[0].proxy_port, "/overwritten").body == b"real"


def test_pages_cannot_use_the_upstreams_credential(api, port):
    api.routes["/v1/page"] = (200, FRESH | {"Content-Type": "text/html"}, b"<script></script>")
    assert call(port, "/page", "POST", Origin="https://other.example").status == 403
    assert not api.seen("/v1/page")
    assert call(port, "/page").headers["Content-Security-Policy"].startswith("sandbox")


@pytest.mark.parametrize(
    ("proxy", "http", "more", "message"),
    [
        ({"listen": "8080"}, {}, {}, "not an IP address and a port"),
        ({"listen": "0.0.0.0:8080"}, {}, {}, "needs `tls.client` and `auth`"),
        ({"listen": "127.0.0.1:7400"}, {}, {}, "another listener has the port 7400"),
        ({"upstream": "other"}, {}, {}, "unknown upstream `other`"),
        ({"drop_headers": ["a b"]}, {}, {}, "not a header name"),
        ({"vary_headers": ["Authorization"]}, {}, {}, "must not be stored"),
        ({"vary_headers": ["x-tenant-*"]}, {}, {}, "list each header by its name"),
        ({"vary_headers": ["x-forwarded-user"]}, {}, {}, "no fetch sends"),
        ({"ignore_headers": ["X-Api-Key"]}, {}, {}, "`replace_credentials: true`"),
        ({"fallback": "yes"}, {}, {}, "expected `none` or `public` or `all`"),
        ({"graphql": ["graphql"]}, {}, {}, "is not a path"),
        ({"bypass": ["/a?b=*"]}, {}, {}, "leave out any query"),
        ({"ignore_parameters": ["utm_["]}, {}, {}, "not a valid pattern"),
        ({"withdraw_on": [200]}, {}, {}, "300"),
        ({}, {"url": "http://127.0.0.1/{key}"}, {}, "a placeholder for the key"),
        ({}, {"pointer": "/a"}, {}, "a `pointer`"),
        ({}, {"auth": {"aws": {"region": "eu-west-1"}}}, {}, "needs either `access_key_id`"),
        ({}, {}, {"policies": [{"match": "api/a", "leases": True}]}, "matches keys of the proxy `api`"),
        ({}, {}, {"policies": [{"match": "*.png", "leases": True}, {"match": "api/a", "ttl": "1s"}]}, "move it below"),
        ({}, {}, {"auth": {"public": {"read": ["api/*/avatar"]}}}, "a query can supply"),
    ],
)
def test_bad_configuration_is_explained(tmp_path, proxy, http, more, message):
    result = check_config(tmp_path, proxy, http, more)
    assert result.returncode != 0
    assert message in result.stderr


@pytest.mark.parametrize(
    ("key", "text", "advice"),
    [
        ("bypass", "/users/{id}/code", "write `/users/*/code`"),
        ("bypass", "/otp/", "write `/otp/*`"),
        ("bypass", "/v1/otp", "write `/otp`"),
        ("post_reads", "/:index/_search", "write `/*/_search`"),
        ("credential_headers", "x-tenant-.*", "regular expression"),
        ("credential_parameters", "key=", "not a single name"),
        ("drop_headers", "x-amz-*", "list each header"),
    ],
)
def test_item_that_matches_nothing_is_refused(tmp_path, key, text, advice):
    result = check_config(tmp_path, {key: [text]}, {"url": "http://127.0.0.1/v1"}, {})
    assert advice in result.stderr
    assert result.returncode != 0


def test_wrong_address_causes_one_error(tmp_path):
    result = check_config(tmp_path, {"listen": "8080"}, {}, {"policies": [{"match": "api/a", "ttl": "1s"}]})
    assert len(result.stderr.splitlines()) == 1


def check_config(tmp_path, proxy, http, more):
    config = {
        "upstreams": {"api": {"http": {"url": "http://127.0.0.1"} | http}},
        "proxies": {"api": {"listen": "127.0.0.1:8080", "upstream": "api"} | proxy},
        **more,
    }
    (tmp_path / "config.yaml").write_text(json.dumps(config))
    command = [Path(os.environ["HOLDFAST_BIN"], "holdfastd"), "check-config", tmp_path / "config.yaml"]
    return subprocess.run(command, capture_output=True, text=True)
