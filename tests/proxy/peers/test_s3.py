"""A private SeaweedFS bucket works through `auth.aws`, behind the proxy and as an ordinary upstream."""

import io
import json
from functools import partial

import boto3
import pytest
import trustme
from api import call, until
from botocore.exceptions import ClientError
from harness.process import free_ports, spawn
from harness.seed import seeded_bytes

AUTH = {"aws": {"region": "us-east-1", "access_key_id": "id", "secret_access_key": "${secret:key}"}}


@pytest.fixture
def weed(stack, tmp_path):
    """Returns the server and its URL. The file `key` holds its secret key."""
    identity = {"name": "holdfast", "credentials": [{"accessKey": "id", "secretKey": "key"}], "actions": ["Admin"]}
    (tmp_path / "s3.json").write_text(json.dumps({"identities": [identity]}))
    (tmp_path / "key").write_text("key\n")
    names = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    ports = free_ports(len(names))
    command = ["weed", "-logtostderr", "server", f"-dir={tmp_path}", "-ip=127.0.0.1", "-master.volumeSizeLimitMB=16"]
    command += ["-master.telemetry=false", "-s3", f"-s3.config={tmp_path / 's3.json'}", "-s3.port.iceberg=0"]
    command += ["-volume.max=32", *(f"{name}={port}" for name, port in zip(names, ports, strict=True))]
    server = stack.enter_context(spawn(command, tmp_path / "weed.log", is_graceful=False))
    server.wait_until_ready(lambda: call(ports[0], "/bucket/a").status == 403)
    return server, f"http://127.0.0.1:{ports[0]}"


def test_private_bucket(start, weed, tmp_path):
    server, url = weed
    node, *_ = start(
        {"url": url, "auth": AUTH},
        nodes=3,
        secrets={"key": {"file": str(tmp_path / "key")}},
        upstreams={"objects": {"http": {"url": url + "/bucket/{1:path}", "auth": AUTH}}},
        policies=[{"match": "object/*", "upstream": "objects"}],
    )
    port, large = node.proxy_port, seeded_bytes(3 << 20)
    until(lambda: call(port, "/bucket", "PUT").status == 200)
    for name in ("plain", "dir/a%20b%2Bc", "caf%C3%A9", "a=b,(c)@d"):
        for body in (b"old", b"new"):
            assert call(port, f"/bucket/{name}", "PUT", body, Content_Type="text/plain", X_Amz_Meta_A="b").status == 200
            response = call(port, f"/bucket/{name}")
            assert (response.body, response.headers["X-Amz-Meta-A"]) == (body, "b")
        assert call(node.client_port, f"/v1/kv/object/{name}").body == b"new"
    assert b"<Key>dir/a b+c</Key>" in call(port, "/bucket?prefix=dir%2Fa%20&list-type=2").body
    assert call(port, "/bucket/large", "PUT", large).status == 200
    assert call(port, "/bucket/large").body == large
    assert call(port, "/bucket/large", Range="bytes=5-9")[::2] == (206, large[5:10])
    assert call(port, "/bucket/plain", Authorization="AWS other:signature").status == 403
    server.process.kill()
    assert call(port, "/bucket/plain", Cache_Control="max-age=0").body == b"new"


# Over TLS, boto3 sends its uploads as `aws-chunked`.
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_boto3_changes_only_its_endpoint(start, weed, tmp_path, monkeypatch, scheme):
    server, url = weed
    authority, config = trustme.CA(), {"secrets": {"key": {"file": str(tmp_path / "key")}}}
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    if scheme == "https":
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "node.pem")
        config["tls"] = {"client": {"cert": str(tmp_path / "node.pem"), "key": str(tmp_path / "node.pem")}}
    node, *_ = start({"url": url, "auth": AUTH}, nodes=3, policy_defaults={"ttl": "1h"}, **config)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    client = partial(boto3.Session().client, "s3", "us-east-1", aws_access_key_id="id", aws_secret_access_key="key")
    endpoint = f"{scheme}://127.0.0.1:{node.proxy_port}"
    direct, s3 = client(endpoint_url=url), client(endpoint_url=endpoint)

    def read(key, through=s3, **options):
        return through.get_object(Bucket="bucket", Key=key, **options)["Body"].read()

    def listed():
        return [it["Key"] for it in s3.list_objects_v2(Bucket="bucket", Prefix="dir/a b")["Contents"]]

    s3.create_bucket(Bucket="bucket")
    name = "dir/a b+c=é"
    for body in (b"", b"0123456789"):
        s3.put_object(Bucket="bucket", Key=name, Body=body, Metadata={"a": "b"})
        assert read(name) == read(name, direct) == body
    assert listed() == [name]
    with pytest.raises(ClientError, match="SignatureDoesNotMatch"):
        read(name, client(endpoint_url=endpoint, aws_secret_access_key="wrong"))

    for key in ("parts", "deleted"):
        s3.put_object(Bucket="bucket", Key=key, Body=b"old")
        assert read(key) == b"old"
    large, downloaded = seeded_bytes(9 << 20), io.BytesIO()
    s3.upload_fileobj(io.BytesIO(large), "bucket", "parts")
    assert direct.head_object(Bucket="bucket", Key="parts")["ETag"].endswith('-2"')
    s3.download_fileobj("bucket", "parts", downloaded)
    assert downloaded.getvalue() == large
    s3.delete_objects(Bucket="bucket", Delete={"Objects": [{"Key": "deleted"}]})
    with pytest.raises(s3.exceptions.NoSuchKey):
        read("deleted")

    def check_reads():
        assert read(name) == b"0123456789"
        assert read(name, Range="bytes=2-5") == b"2345"
        head = s3.head_object(Bucket="bucket", Key=name)
        assert (head["ContentLength"], list(head["Metadata"].values())) == (10, ["b"])
        assert "ContentEncoding" not in head
        assert listed() == [name]

    check_reads()
    server.process.kill()
    check_reads()
