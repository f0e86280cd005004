"""No caller gets another's response, or the upstream's credential with its own."""

import hashlib
import http.client
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import trustme
from api import FRESH, SERVICE_KEY, Api, call, reload, stored


@pytest.mark.parametrize("header", ["Authorization", "Cookie", "X-Api-Key", "Private-Token", "X-Tenant"])
def test_own_credential_gets_its_own_response(api, port, header):
    path = f"/me/{header}"
    api.routes["/v1" + path] = lambda request: (200, FRESH, str(request.headers).encode())
    shared = stored(port, path).body
    assert SERVICE_KEY.encode() in shared
    for credential in ("first-secret", "second-secret"):
        sent = call(port, path, **{header: credential}).body.decode()
        assert credential in sent
        assert (SERVICE_KEY in sent) == (header == "Cookie")
    assert call(port, path, Authorization=SERVICE_KEY).body == shared
    assert len(api.seen("/v1" + path)) == 3


@pytest.mark.parametrize(
    ("path", "status", "headers"),
    [
        ("/private", 200, {"Cache-Control": "private, max-age=60"}),
        ("/cookie", 200, FRESH | {"Set-Cookie": "id=1"}),
        ("/nonce", 200, {"Cache-Control": "no-store"}),
        ("/anything", 200, FRESH | {"Vary": "*"}),
        ("/forced/private", 200, {"Cache-Control": "private"}),
        ("/failed", 422, {"Set-Cookie": "id=1"}),
    ],
)
def test_private_response_goes_to_one_caller(api, nodes, path, status, headers):
    api.routes["/v1" + path] = lambda it: time.sleep(0.3) or (status, headers, f"for {it.headers['X-Caller']}".encode())
    assert call(nodes[0].proxy_port, path, X_Caller="one").body == b"for one"
    assert len(api.seen("/v1" + path)) == 1
    with ThreadPoolExecutor(15) as pool:
        proxied = pool.map(lambda number: call(nodes[number % 3].proxy_port, path, X_Caller=str(number)), range(12))
        by_key = pool.map(lambda node: call(node.client_port, f"/v1/kv/api{path}"), nodes)
        assert [response[::2] for response in proxied] == [(status, b"for %d" % number) for number in range(12)]
        assert [response.status for response in by_key] == [503] * 3


def test_unknown_status_is_not_reused(api, ports):
    headers = {"Cache-Control": "max-age=60, must-understand"}
    api.routes["/v1/unknown"] = lambda it: time.sleep(0.3) or (299, headers, it.headers["X-Request-Id"].encode())
    with ThreadPoolExecutor(6) as pool:
        responses = pool.map(lambda number: call(ports[number % 3], "/unknown", X_Request_Id=str(number)), range(12))
        assert [response[::2] for response in responses] == [(299, b"%d" % number) for number in range(12)]


def test_named_parameter_passes_through(api, port):
    api.routes["/v1/keyed"] = lambda request: (
        200,
        FRESH,
        f"{request.target} {request.headers['Authorization']}".encode(),
    )
    assert call(port, "/keyed?key=own").body == b"/v1/keyed?key=own None"


def test_cookies_of_an_http2_caller_are_joined(api, port):
    api.routes["/v1/cookies"] = lambda request: (200, FRESH, request.headers["Cookie"].encode())
    curl = ["curl", "-s", "--noproxy", "*", "--http2-prior-knowledge", "-H", "cookie: a=1", "-H", "cookie: b=2"]
    assert subprocess.check_output([*curl, f"http://127.0.0.1:{port}/cookies"]) == b"a=1; b=2"


def test_dropped_cookie_makes_a_response_shareable(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"drop_headers": ["Set-Cookie"]})
    own_api.routes["/a"] = (200, FRESH | {"Set-Cookie": "cdn=1"}, b"a")
    assert stored(node.proxy_port, "/a").headers["Set-Cookie"] is None
    assert call(node.proxy_port, "/a", "PUT").headers["Set-Cookie"] is None
    assert call(node.proxy_port, "/a", Cookie="own").headers["Set-Cookie"] is None
    reload(node, per_caller=False)
    assert call(node.proxy_port, "/a", Cookie="own").headers["Set-Cookie"] == "cdn=1"


def test_grants_apply_and_no_credential_is_kept(start, own_api, tmp_path):
    def client(name, **grants):
        return {name: {"token_sha256": [hashlib.sha256(f"{name}-hush".encode()).hexdigest()]} | grants}

    (tmp_path / "key").write_text("service-hush")
    [node] = start(
        {"url": own_api.url + "?appid=${secret:key}", "headers": {"x-app": "${secret:key}"}},
        secrets={"key": {"file": str(tmp_path / "key")}},
        auth={"clients": client("reader", read=["api/a"]) | client("writer", read=[], write=["api/a"])},
        logging={"requests": "on"},
    )
    port, reader = node.proxy_port, {"Authorization": "Bearer reader-hush"}
    own_api.routes["/a"] = lambda it: (200, FRESH | {"Link": f"<{it.target}&page=2>", "Vary": "Accept"}, b"stored-body")
    assert call(port, "/a").status == 401
    assert call(port, "/a", Authorization="Bearer own-hush").status == 401
    assert call(port, "/b", **reader).status == 403
    assert call(port, "/a", "PUT", **reader).status == 403
    assert not own_api.requests

    for headers in (
        reader,
        {"Authorization": "token reader-hush"},
        {"X-Api-Key": "reader-hush", "X-App": "service-hush"},
    ):
        assert stored(port, "/a?appid=service-hush", **headers).headers["Link"] == "</a?page=2>"
    assert [request.target for request in own_api.requests] == ["/a?appid=service-hush"]
    assert stored(port, "/a", Accept="text/plain", **reader).status == 200
    for target, headers in [("/a?access_token=own-hush", {}), ("/a", {"X-App": "own-hush"})]:
        assert call(port, target, Proxy_Authorization="Bearer reader-hush", **headers).status == 200
        assert own_api.requests[-1].target == target
        assert "service-hush" not in str(own_api.requests[-1].headers)
    assert call(port, "/a?access_token=own-hush", "PUT", Authorization="Bearer writer-hush").status == 200
    assert not any("er-hush" in str(request.headers) for request in own_api.requests)

    node.process.kill()
    node.process.wait()
    files = [path for path in node.data_dir.rglob("*") if path.is_file() and path.name != "ballast"]
    kept = b"".join(path.read_bytes() for path in [node.log, *files])
    assert b"stored-body" in kept
    assert b"-hush" not in kept


def test_tls_on_both_sides_keeps_the_client_certificate_for_shared_calls(start, stack, tmp_path):
    authority = trustme.CA()
    leaf, files = (authority.issue_cert("127.0.0.1"), {name: str(tmp_path / name) for name in ("ca", "cert", "key")})
    for pem, path in zip(
        [authority.cert_pem, leaf.cert_chain_pems[0], leaf.private_key_pem], files.values(), strict=True
    ):
        pem.write_to_path(path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=files["ca"])
    context.verify_mode = ssl.CERT_REQUIRED
    leaf.configure_cert(context)
    api = stack.enter_context(closing(Api(context)))
    api.routes["/a"] = (301, {"Location": f"{api.url}/b"}, b"")
    [node] = start({"url": api.url, "tls": files}, tls={"client": {"cert": files["cert"], "key": files["key"]}})

    def get(**headers):
        trusting = ssl.create_default_context(cafile=files["ca"])
        with closing(http.client.HTTPSConnection("127.0.0.1", node.proxy_port, context=trusting)) as connection:
            connection.request("GET", "/a", headers=headers)
            return connection.getresponse()

    assert get().headers["Location"] == f"https://127.0.0.1:{node.proxy_port}/b"
    assert get(Authorization="Bearer own").status == 502
    with pytest.raises((http.client.HTTPException, ConnectionError)):
        call(node.proxy_port, "/a")
    assert len(api.requests) == 1
