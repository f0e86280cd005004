"""AWS clients behind a proxy with `auth.aws`, against a mock. `peers/test_s3.py` has boto3 and a real server."""

import hashlib
import hmac
import time
from urllib.parse import quote

import pytest
from api import FRESH, call, stored, until

CRC32 = "y/Q5Jg=="
FRAMED = b"4\r\n1234\r\n5\r\n56789\r\n0\r\nx-amz-checksum-crc32:%s\r\n\r\n" % CRC32.encode()
FRAMING = {
    "content-encoding": "aws-chunked",
    "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
    "x-amz-decoded-content-length": "9",
    "x-amz-trailer": "x-amz-checksum-crc32",
}


def authorization(method, path, headers, key="key", service="s3"):
    names, stamp = sorted(headers), headers["x-amz-date"]
    lines = [method, path if service == "s3" else quote(path), "", *(f"{name}:{headers[name]}" for name in names)]
    lines += ["", ";".join(names), headers.get("x-amz-content-sha256", hashlib.sha256().hexdigest())]
    scope = f"{stamp[:8]}/us-east-1/{service}/aws4_request"
    text = "\n".join(["AWS4-HMAC-SHA256", stamp, scope, hashlib.sha256("\n".join(lines).encode()).hexdigest()])
    mac = f"AWS4{key}".encode()
    for part in [*scope.split("/"), text]:
        mac = hmac.digest(mac, part.encode(), "sha256")
    return f"AWS4-HMAC-SHA256 Credential=id/{scope}, SignedHeaders={';'.join(names)}, Signature={mac.hex()}"


def signed(port, method, path, headers=None, key="key"):
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    headers = {"host": f"127.0.0.1:{port}", "x-amz-date": stamp} | (headers or {})
    return headers | {"authorization": authorization(method, path, headers, key)}


def verifying(response, service="s3"):
    """Returns a route that demands the upstream's signature."""

    def route(request):
        sent = request.headers.get("Authorization", "SignedHeaders=x-amz-date,")
        names = sent.split("SignedHeaders=")[1].split(",")[0].split(";")
        headers = {name: request.headers.get(name, "") for name in names}
        is_right = sent == authorization(request.method, request.target, headers, service=service)
        return response if is_right else (403, {}, b"SignatureDoesNotMatch")

    return route


@pytest.fixture
def start_aws(start, own_api, tmp_path):
    def started(service="s3"):
        (tmp_path / "key").write_text("key\n")
        aws = {"region": "us-east-1", "service": service, "access_key_id": "id", "secret_access_key": "${secret:key}"}
        secrets = {"key": {"file": str(tmp_path / "key")}}
        [node] = start({"url": own_api.url, "auth": {"aws": aws}}, secrets=secrets)
        return node.proxy_port

    return started


def test_only_the_upstreams_key_shares_the_cache(start_aws, own_api):
    port = start_aws()
    own_api.routes["/b/a"] = verifying((200, FRESH, b"object"))
    headers = signed(port, "GET", "/b/a", {"amz-sdk-invocation-id": "1", "x-amz-te": "append-md5"})
    assert stored(port, "/b/a", **headers)[::2] == (200, b"object")
    assert call(port, "/b/a", X_Amz_Te="append-md5").body == b"object"
    [fetch] = own_api.seen("/b/a")
    assert "amz-sdk-invocation-id" not in fetch.headers
    assert "x-amz-te" not in fetch.headers

    wrong = signed(port, "GET", "/b/a", key="other")
    assert call(port, "/b/a", **wrong).status == 403
    assert own_api.seen("/b/a")[-1].headers["Authorization"] == wrong["authorization"]


def test_refresh_is_signed_again(start_aws, own_api):
    port = start_aws()
    own_api.routes["/b/a"] = verifying((200, {"Cache-Control": "max-age=1"}, b"old"))
    headers = signed(port, "GET", "/b/a")
    assert call(port, "/b/a", **headers).body == b"old"
    # A signature's date has whole seconds, and a refresh comes before the response expires.
    until(lambda: signed(port, "GET", "/b/a")["x-amz-date"] > headers["x-amz-date"])
    own_api.routes["/b/a"] = verifying((200, FRESH, b"new"))
    until(lambda: call(port, "/b/a", **headers).body == b"new")
    assert own_api.seen("/b/a")[-1].headers["X-Amz-Date"] > headers["x-amz-date"]


@pytest.mark.parametrize("is_signed", [True, False])
def test_header_that_selects_attributes_is_not_shared(start_aws, own_api, is_signed):
    port = start_aws()
    own_api.routes["/b/a"] = lambda it: (200, FRESH, it.headers.get("x-amz-object-attributes", "all").encode())
    assert stored(port, "/b/a").body == b"all"
    headers = {"x-amz-object-attributes": "ETag"}
    assert call(port, "/b/a", **(signed(port, "GET", "/b/a", headers) if is_signed else headers)).body == b"ETag"
    assert call(port, "/b/a").body == b"all"


def test_metadata_is_not_a_credential(start_aws, own_api):
    port = start_aws()
    own_api.routes["/b/a"] = verifying((200, {}, b""))
    headers = {"x-amz-meta-sort-key": "a", "x-amz-client-token": "b"}
    assert call(port, "/b/a", "PUT", b"", **signed(port, "PUT", "/b/a", headers)).status == 200


@pytest.mark.parametrize("is_signed", [True, False])
def test_chunked_upload_is_decoded_or_refused(start_aws, own_api, is_signed):
    port = start_aws()
    own_api.routes["/b/a"] = verifying((200, {}, b""))
    headers = signed(port, "PUT", "/b/a", FRAMING) if is_signed else FRAMING
    assert call(port, "/b/a", "PUT", iter([FRAMED]), **headers).status == 200
    for body in (FRAMED[:12], FRAMED.replace(b"1234", b"4321"), b"123456789", b""):
        response = call(port, "/b/a", "PUT", body, **headers)
        assert response.status == 400
        assert b"aws-chunked" in response.body
    [put] = own_api.seen("/b/a")
    assert (put.body, put.headers["x-amz-checksum-crc32"]) == (b"123456789", CRC32)
    assert [name for name in FRAMING if name in put.headers] == ["x-amz-content-sha256"]
    assert put.headers["x-amz-content-sha256"] == hashlib.sha256(put.body).hexdigest()


def test_only_the_whole_object_has_its_checksum(port, api):
    checksums = {"x-amz-checksum-crc32": CRC32, "x-amz-checksum-type": "FULL_OBJECT"}
    api.routes["/v1/checksummed"] = (200, FRESH | checksums | {"ETag": '"1"'}, b"123456789")
    assert stored(port, "/checksummed").headers["x-amz-checksum-crc32"] == CRC32
    for status, headers in ((206, {"Range": "bytes=2-5"}), (304, {"If-None-Match": '"1"'})):
        response = call(port, "/checksummed", **headers)
        assert response.status == status
        assert not [name for name in checksums if name in response.headers]


def test_s3tables_keeps_its_escaped_path(start_aws, own_api):
    path = "/buckets/arn%3Aaws%3As3tables%3Aus-east-1%3A1%3Abucket%2Fb"
    own_api.routes[path] = verifying((200, {}, b"{}"), "s3tables")
    assert call(start_aws("s3tables"), path).status == 200
