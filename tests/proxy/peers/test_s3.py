"""A private SeaweedFS bucket works through `auth.aws`, behind the proxy and as an ordinary upstream."""

import json
import os

from api import call, until
from harness.process import free_ports, spawn


def test_private_bucket(start, stack, tmp_path):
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

    url = f"http://127.0.0.1:{ports[0]}"
    auth = {"aws": {"region": "us-east-1", "access_key_id": "id", "secret_access_key": "${secret:key}"}}
    node, *_ = start(
        {"url": url, "auth": auth},
        nodes=3,
        secrets={"key": {"file": str(tmp_path / "key")}},
        upstreams={"objects": {"http": {"url": url + "/bucket/{1:path}", "auth": auth}}},
        policies=[{"match": "object/*", "upstream": "objects"}],
    )
    port, large = node.proxy_port, os.urandom(3 << 20)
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
    assert call(port, "/bucket/plain", Cookie="own").status == 403
    server.process.kill()
    assert call(port, "/bucket/plain", Cache_Control="max-age=0").body == b"new"
