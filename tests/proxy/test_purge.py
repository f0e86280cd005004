"""A purge of a URL's key reaches its variants, and a write to S3 reaches the URLs that it changes."""

import hashlib
import json
import socket
import subprocess
from urllib.parse import quote

import pytest
from api import FRESH, call, stored, until
from harness.holdfast import under_test

# Enough to have a variant in each shard.
LANGUAGES = "abcdef"
VARIES = FRESH | {"Vary": "Accept-Language"}
DIGEST = "0" * 32


def cli(node, *arguments):
    command = [under_test("holdfast"), *arguments, "-o", "json", "-e", f"127.0.0.1:{node.client_port}"]
    return json.loads(subprocess.run(command, capture_output=True, check=False).stdout)


def post(node, route, **fields):
    return json.loads(call(node.client_port, f"/v1/{route}", "POST", json.dumps(fields)).body)


def entry(node, key, method="GET", body=None):
    path = f"/v1/kv/{quote(key, safe='')}"
    return call(node.client_port, path, method, body, Holdfast_Consistency="linearizable")


def redis(node, *commands):
    """Returns the first line of each reply."""
    with socket.create_connection(("127.0.0.1", node.resp_port)) as connection, connection.makefile() as replies:
        connection.sendall("".join(f"{command}\r\n" for command in commands).encode())
        return [replies.readline().strip() for _ in commands]


def bodies(ports, path, **headers):
    return {call(port, path, Accept_Language=language, **headers).body for port in ports for language in LANGUAGES}


def store_variants(routes, ports, path, base="/v1", **headers):
    """Stores `old` for each language, and then has the origin respond with `new`."""
    routes[base + path] = (200, VARIES, b"old")
    for port in ports:
        stored(port, path, **headers)
        for language in LANGUAGES:
            stored(port, path, Accept_Language=language, **headers)
    routes[base + path] = (200, VARIES, b"new")


PURGES = {
    "cli-del": lambda node, key: cli(node, "del", key)["existed"],
    "cli-invalidate": lambda node, key: cli(node, "invalidate", key)["existed"],
    "cli-refresh": lambda node, key: cli(node, "refresh", key)["keys"] == 1,
    "rest-delete": lambda node, key: entry(node, key, "DELETE").status < 300,
    "rest-invalidate": lambda node, key: post(node, "invalidate", key=key)["existed"],
    "txn-invalidate": lambda node, key: post(node, "txn", then=[{"invalidate": {"key": key}}])["succeeded"],
    "redis-del": lambda node, key: redis(node, f"DEL {key}") == [":1"],
    "redis-unlink-twice": lambda node, key: redis(node, f"UNLINK {key} {key}") == [":1"],
}


@pytest.mark.parametrize("name", PURGES)
def test_purge_reaches_the_variants_of_its_url_only(api, nodes, ports, name):
    path, longer = f"/purged/{name}", f"/purged/{name}0"
    store_variants(api.routes, ports, path)
    store_variants(api.routes, ports, longer)
    assert PURGES[name](nodes[0], f"api{path}")
    until(lambda: bodies(ports, path) == {b"new"})
    assert bodies(ports, longer) == {b"old"}


def test_delete_of_an_absent_url_reaches_its_variants(nodes):
    for key in ("api/absent", "plain"):
        assert entry(nodes[0], f"{key}#{DIGEST}", "PUT", b"variant").status < 300
        assert redis(nodes[0], f"DEL {key}") == [":0"]
    until(lambda: redis(nodes[0], f"EXISTS api/absent#{DIGEST}") == [":0"])
    assert entry(nodes[0], f"plain#{DIGEST}").body == b"variant"


def test_transaction_purges_only_in_the_branch_that_runs(api, nodes, ports):
    store_variants(api.routes, ports, "/conditional")
    key = "api/conditional"
    txn = {"compare": [{"key": key, "exists": False}], "then": [{"delete": {"key": key}}]}
    assert not post(nodes[0], "txn", **txn)["succeeded"]
    assert bodies(ports, "/conditional") == {b"old"}
    assert not post(nodes[0], "txn", otherwise=txn["then"], **txn)["succeeded"]
    until(lambda: bodies(ports, "/conditional") == {b"new"})


def test_thousands_of_urls_are_deleted(start, own_api):
    [node] = start({"url": own_api.url})
    store_variants(own_api.routes, [node.proxy_port], "/2999", base="")
    assert redis(node, "DEL " + " ".join(f"api/{number}" for number in range(3000))) == [":1"]
    until(lambda: bodies([node.proxy_port], "/2999") == {b"new"})


def test_refresh_counts_a_url_once_and_fails_with_any_variant(api, nodes, ports):
    def refresh():
        counts = cli(nodes[0], "refresh", "--wait", "api/counted")
        return counts["keys"], counts["refreshed"], counts["failed"]

    store_variants(api.routes, ports, "/counted")
    assert refresh() == (1, 1, 0)
    until(lambda: bodies(ports, "/counted") == {b"new"})
    api.routes["/v1/counted"] = lambda it: (500 if it.headers["Accept-Language"] == "c" else 200, VARIES, b"new")
    assert refresh() == (1, 0, 1)


def test_refresh_leaves_the_entry_of_one_caller_stale(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/a"] = (200, FRESH, b"a")
    variant = f"api/a#u{DIGEST[1:]}"
    assert entry(node, variant, "PUT", b"sealed").status < 300
    assert cli(node, "refresh", "--wait", "api/a")["failed"] == 0
    assert cli(node, "inspect", variant)["answer"]["state"].lower() == "stale"


def test_grant_for_the_url_suffices(start, own_api):
    grants = {"token_sha256": [hashlib.sha256(b"hush").hexdigest()], "read": ["api/a"], "write": ["api/a"]}
    [node] = start({"url": own_api.url}, auth={"clients": {"exact": grants}})
    token = {"Authorization": "Bearer hush"}
    store_variants(own_api.routes, [node.proxy_port], "/a", base="", **token)
    assert call(node.client_port, "/v1/kv/api/a", "DELETE", **token).status < 300
    until(lambda: bodies([node.proxy_port], "/a", **token) == {b"new"})


@pytest.mark.parametrize("bucket", ["/b", ""], ids=["path-style", "virtual-hosted"])
def test_s3_write_reaches_objects_and_listings(start, own_api, tmp_path, bucket):
    (tmp_path / "key").write_text("hush")
    aws = {"region": "us-east-1", "access_key_id": "id", "secret_access_key": "${secret:key}"}
    [node] = start({"url": own_api.url, "auth": {"aws": aws}}, secrets={"key": {"file": str(tmp_path / "key")}})
    root, name, other = bucket or "/", f"{bucket}/dir/k", f"{bucket}/dir/k2"
    listing, tags = f"{root}?list-type=2", f"{name}?tagging"
    reads = {name, tags, other, listing}
    own_api.routes |= dict.fromkeys([root, name, other], (200, FRESH, b"body"))
    for method, target, outdated in [
        ("PUT", f"{name}?partNumber=1&uploadId=u", {tags}),
        ("POST", f"{name}?uploadId=u", {name, tags, listing}),
        ("PUT", other, {other, listing}),
        ("POST", f"{root}?delete", reads),
    ]:
        for read in reads:
            stored(node.proxy_port, read)
        assert call(node.proxy_port, target, method, b"body").status == 200
        absent = {read for read in reads if call(node.proxy_port, read, Cache_Control="only-if-cached").status == 504}
        assert absent == outdated, target
