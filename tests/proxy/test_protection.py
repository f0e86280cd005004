"""Operators learn before an outage which responses would not survive it, and what helps."""

import gzip
import hashlib
import json
import re
import signal
import subprocess
import tarfile

import pytest
from api import FRESH, SERVICE_KEY, call, until
from harness.holdfast import under_test

# By cause: the origin's headers, the caller's headers, and the setting that helps.
UNPROTECTED = {
    "revalidate": ({"Cache-Control": "public, max-age=600, s-maxage=600"}, {}, "fallback: public"),
    "no_store": ({"Cache-Control": "no-store"}, {}, "fallback: all"),
    "cookie": (FRESH | {"Set-Cookie": "session=1"}, {}, "fallback: all"),
    "credential": (FRESH, {"Authorization": "Bearer own"}, "per_caller: true"),
}
# A response whose commit outlasts `soft_timeout` is handed over unstored, so the next read may miss too.
AWAIT_COMMITS = {"soft_timeout": "10s"}


def holdfast(node, *arguments):
    """Returns the output of a command, which must exit with 0."""
    command = [under_test("holdfast"), "--endpoints", f"127.0.0.1:{node.client_port}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def causes(node):
    proxies = json.loads(call(node.client_port, "/v1/upstreams").body)["upstreams"][0]["proxies"]
    return {cause["cause"]: cause for cause in proxies[0]["causes"]}


def follow_advice(node, cause, proxy=(), http=()):
    """Reloads with more settings, and waits until the cause no longer asks for them."""
    path = node.data_dir.with_suffix(".yaml")
    config = json.loads(path.read_text())
    config["proxies"]["api"].update(proxy)
    config["upstreams"]["api"]["http"].update(http)
    path.write_text(json.dumps(config))
    node.process.send_signal(signal.SIGHUP)
    until(lambda: "`" not in causes(node)[cause]["remedy"])


def test_every_node_reports_the_causes_of_all_nodes(start, own_api):
    unprotecting = {"fallback": "none", "per_caller": False}
    nodes = start({"url": own_api.url}, proxy=unprotecting, policy_defaults=AWAIT_COMMITS, nodes=3)
    own_api.routes["/kept"] = (200, FRESH, b"{}")
    for cause, (headers, sent, _) in UNPROTECTED.items():
        own_api.routes[f"/{cause}"] = (200, headers, b"{}")
        assert [call(node.proxy_port, f"/{cause}", **sent).status for node in nodes] == [200] * 3
    assert [call(nodes[0].proxy_port, "/kept").status for _ in range(4)] == [200] * 4

    for node in nodes:
        [proxy] = json.loads(holdfast(node, "upstream", "show", "api", "-o", "json"))["proxies"]
        assert (proxy["name"], proxy["unprotected"], proxy["responses"]) == ("api", 13, 16)
        assert {it["cause"]: it["responses"] for it in proxy["causes"]} == dict.fromkeys(UNPROTECTED, 3) | {"miss": 1}
        [upstream] = json.loads(call(node.client_port, "/v1/upstreams").body)["upstreams"]
        assert upstream["proxies"][0]["causes"] == proxy["causes"]

        shown, checked = (holdfast(node, "upstream", "show", "api"), holdfast(node, "check"))
        assert checked.startswith("OK ")
        for text in (shown, checked):
            assert "81% of recent responses (13 of 16) would not survive an outage" in text
            for cause, (_, _, setting) in UNPROTECTED.items():
                [line] = [line for line in text.splitlines() if f"18% {cause}:" in line]
                assert f"`{setting}`" in line
                assert f"Recent URL: api/{cause}\n" in text

        for cause, (_, _, setting) in UNPROTECTED.items():
            labels = f'proxy="api",unprotected="{cause}",setting="{setting.replace(" ", "")}"'
            assert node.metric("proxy_responses_total", labels) == 1
    assert [node.metric("proxy_responses_total", 'unprotected="none"') for node in nodes] == [3, 0, 0]


def test_check_omits_a_proxy_whose_responses_survive(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults=AWAIT_COMMITS)
    own_api.routes["/kept"] = (200, FRESH, b"{}")
    assert "no responses yet" in holdfast(node, "upstream", "show", "api")
    assert [call(node.proxy_port, "/kept").status for _ in range(2)] == [200] * 2
    assert "50% of recent responses (1 of 2)" in holdfast(node, "upstream", "show", "api")
    assert len(holdfast(node, "check").splitlines()) == 1
    assert json.loads(holdfast(node, "check", "-o", "json")) == {"status": "OK", "findings": []}


def test_advice_protects_a_client_that_keeps_missing(start, own_api):
    http = {"url": own_api.url, "headers": {"authorization": SERVICE_KEY}}
    [node] = start(http, proxy={"allow_writes": False}, policy_defaults=AWAIT_COMMITS)
    # By cause: the request, in which `{}` changes with each run, the setting that helps, and what else is named.
    clients = {
        "new_parameter": ({"target": "/a?q=up&time={}"}, {"ignore_parameters": ["time"]}, "`time`"),
        "new_header": ({"target": "/a", "X_Lap": "hush{}", "X_Plan": "1"}, {"ignore_headers": ["x-lap"]}, "`x-lap`"),
        "new_credential": ({"target": "/a", "Authorization": "Bearer hush{}"}, {"replace_credentials": True}, "token"),
        "refused": ({"target": "/a", "method": "POST"}, {"post_reads": ["/a"]}, "`allow_writes: true`"),
    }
    own_api.routes["/a"] = (200, FRESH, b"{}")

    def send(request, run):
        return call(node.proxy_port, **{name: text.format(run) for name, text in request.items()}).status

    for cause, (request, settings, named) in clients.items():
        for run in range(25):
            send(request, run)
        checked = holdfast(node, "check")
        [line] = [line for line in checked.splitlines() if f"% {cause}:" in line]
        assert named in line and all(f"`{setting}" in line for setting in settings)
        assert f"Recent URL: api{request['target'].format(24)}\n" in checked and "hush" not in checked
        follow_advice(node, cause, settings)
        assert send(request, 25) == 200
    own_api.close()
    assert [send(request, 26) for request, _, _ in clients.values()] == [200] * len(clients)


@pytest.mark.parametrize("is_streamed", [False, True])
def test_post_that_repeats_is_named(start, own_api, is_streamed):
    [node] = start({"url": own_api.url}, proxy={"bypass": ["/live"]}, policy_defaults=AWAIT_COMMITS)
    padding = b" " * 100_000 * is_streamed
    own_api.routes["/orders"] = lambda _: (200, {}, b"%d" % len(own_api.requests))
    own_api.routes["/ping"] = (200, {}, b"")
    own_api.routes["/events"] = own_api.routes["/live"] = (200, {}, b"ok")
    for run in range(5):
        for path in ("/orders", "/ping", "/live"):
            call(node.proxy_port, path, "POST", padding + b"{}")
        call(node.proxy_port, "/events", "POST", padding + b"%d" % run)
    assert causes(node) == {}

    own_api.routes["/shop/_find"] = (200, {}, [padding, b"docs"] if is_streamed else b"docs")

    def find():
        return call(node.proxy_port, "/shop/_find", "POST", padding + b"{}").body

    assert [find() for _ in range(3)] == [padding + b"docs"] * 3
    assert causes(node)["post_read"]["responses"] == 1
    checked = holdfast(node, "check")
    assert "`post_reads`" in checked and "Recent URL: api/shop/_find\n" in checked
    follow_advice(node, "post_read", {"post_reads": ["/*/_find"]})
    find()
    own_api.close()
    assert find() == padding + b"docs"


def test_search_is_named_although_its_duration_changes(start, own_api):
    def search(_):
        body = json.dumps({"took": len(own_api.requests), "hits": [{"id": 1}]})
        return 200, {"Content-Encoding": "gzip"}, gzip.compress(body.encode())

    [node] = start({"url": own_api.url})
    own_api.routes["/books"] = search
    for _ in range(3):
        call(node.proxy_port, "/books", "POST", b"{}", Accept_Encoding="gzip")
    assert list(causes(node)) == ["post_read"]


def test_graphql_query_and_safe_method_are_named_at_any_path(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/v2"] = (200, {}, b'{"data": {}}')
    for query in ("{a}", "mutation {a}", "red shoes"):
        call(node.proxy_port, "/v2", "POST", json.dumps({"query": query}), Content_Type="application/json")
    for method in ("PROPFIND", "PUT"):
        call(node.proxy_port, "/v2", method)
    assert {name: cause["responses"] for name, cause in causes(node).items()} == {"post": 1, "method": 1}


def test_parameter_is_named_only_if_the_response_repeats(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults=AWAIT_COMMITS)
    own_api.routes["/changes"] = lambda request: (200, {}, request.target.encode())
    own_api.routes["/file"] = (200, {}, b"same")
    times = range(1799151957702, 1799151957732)
    for time in times:
        call(node.proxy_port, f"/changes?since={time}")
    assert list(causes(node)) == ["miss"]
    for time in times:
        call(node.proxy_port, f"/file?{time}")
    assert "`[0-9]*`" in causes(node)["new_parameter"]["remedy"]
    follow_advice(node, "new_parameter", {"ignore_parameters": ["[0-9]*"]})
    call(node.proxy_port, "/file?1")
    own_api.close()
    assert call(node.proxy_port, "/file?2").body == b"same"


def test_advice_fits_a_cache_for_each_caller(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults=AWAIT_COMMITS)
    own_api.routes["/a"] = (200, {"Cache-Control": "no-store"}, b"{}")
    call(node.proxy_port, "/a", Authorization="Bearer own")
    assert "own encrypted copy" in causes(node)["no_store"]["remedy"]
    follow_advice(node, "no_store", {"fallback": "all"})

    own_api.routes["/signed"] = (403, {}, b"SignatureDoesNotMatch")
    call(node.proxy_port, "/signed", Authorization="AWS4-HMAC-SHA256 Signature=1")
    assert "`auth.aws`" in causes(node)["signed"]["remedy"]

    own_api.routes["/b"] = lambda _: (200, FRESH | {"Set-Cookie": f"visit={len(own_api.requests)}"}, b"{}")
    cookie = "visit=0"
    for _ in range(12):
        cookie = call(node.proxy_port, "/b", Cookie=cookie).headers["Set-Cookie"]
    assert "`drop_headers: [set-cookie]`" in causes(node)["new_cookie"]["remedy"]
    follow_advice(node, "new_cookie", {"drop_headers": ["set-cookie"]})
    assert "Set-Cookie" not in call(node.proxy_port, "/b", Cookie=cookie).headers
    own_api.close()
    assert call(node.proxy_port, "/b", Cookie=cookie).status == 200


def test_tarballs_past_the_proxy_are_named(start, own_api):
    def metadata(request):
        body = json.dumps({"dist": {"tarball": f"http://{request.headers['Host']}/a.tgz"}})
        return 200, FRESH | {"Content-Encoding": "gzip"}, gzip.compress(body.encode())

    own_api.routes["/a"] = own_api.routes["/b"] = metadata
    [node] = start({"url": own_api.url})
    host = f"127.0.0.1:{node.proxy_port}"
    npm = {"User_Agent": "npm/10.8.2", "Accept_Encoding": "gzip"}
    call(node.proxy_port, "/a", **npm)
    until(lambda: "body_links" in causes(node))
    assert f'`headers: {{host: "{host}"}}`' in holdfast(node, "check")
    follow_advice(node, "body_links", http={"headers": {"host": host}})
    assert host.encode() in gzip.decompress(call(node.proxy_port, "/b", **npm).body)
    assert causes(node)["body_links"]["responses"] == 1


@pytest.mark.parametrize("failure", [(503, {}, b"down"), (403, {"X-RateLimit-Remaining": "0"}, b"spent"), None])
def test_read_that_meets_an_outage_has_failed(start, own_api, failure):
    [node] = start({"url": own_api.url, "fail_if": ["/error"]}, proxy={"bypass": ["/live"]})
    own_api.routes["/a"] = own_api.routes["/live"] = failure
    own_api.routes["/wrong"] = (400, {}, b"wrong")
    own_api.routes["/reported"] = (200, {}, b'{"error": "down"}')
    for target in ("/wrong", "/reported", "/a", "/live"):
        call(node.proxy_port, target)
    call(node.proxy_port, "/a", Authorization="Bearer own")
    assert json.loads(holdfast(node, "upstream", "show", "api", "-o", "json"))["usage"]["reads"]["failed"] == 4
    assert node.metric("proxy_requests_total", 'outcome="failed"') == 4
    assert {name: cause["responses"] for name, cause in causes(node).items()} == {"failed": 3}


def test_refusal_says_why(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"allow_writes": False, "graphql": ["/graphql"]})
    own_api.routes["/graphql"] = own_api.routes["/search"] = own_api.routes["/orders"] = (200, {}, b'{"data": {}}')

    def post(target, request):
        return call(node.proxy_port, target, "POST", json.dumps(request), Content_Type="application/json")

    for target, request, why in [
        ("/orders", {}, "`post_reads`"),
        ("/graphql?op=A", {"query": "{a}"}, "query string"),
        ("/graphql", {"query": "{a"}, "syntax error"),
        ("/graphql", {"query": "{a" * 130 + "}" * 130}, "128 levels"),
        ("/graphql", {"query": "{a}" + " " * 300_000}, "256 KiB"),
        ("/graphql", {"query": "{a}", "operationName": "B"}, "`operationName`"),
        ("/graphql", {"query": "{a}", "documentId": "1"}, "`documentId`"),
        ("/graphql", {"extensions": {"persistedQuery": {}}}, "persisted"),
        ("/graphql", {"query": "mutation {a}"}, "mutation"),
    ]:
        refused = post(target, request)
        detail = json.loads(refused.body)["detail"]
        assert refused.status == 405 and why in detail and "`allow_writes: true`" in detail
    follow_advice(node, "not_read", {"allow_writes": True})
    assert [post(path, {"query": "mutation {a}"}).status for path in own_api.routes] == [200] * 3
    counts = {name: cause["responses"] for name, cause in causes(node).items()}
    assert counts == {"not_read": 8, "refused": 1}


def test_recent_urls_are_masked_and_need_a_read_grant(start, own_api, tmp_path, monkeypatch):
    clients = {
        name: {"token_sha256": [hashlib.sha256(name.encode()).hexdigest()], "read": read, "admin": True}
        for name, read in {"all": ["*"], "some": ["api/open*"], "none": []}.items()
    }
    settings = {"auth": {"clients": clients}, "policies": [{"match": "api/redacted*", "redact_keys": True}]}
    used, _, asked = start({"url": own_api.url}, nodes=3, proxy={"allow_writes": False}, **settings)
    for path in ("/open", "/closed", "/redacted"):
        own_api.routes[path] = (200, {"Cache-Control": "no-store"}, b"{}")
        assert call(used.proxy_port, f"{path}?key=hush", Authorization="Bearer all").status == 200
    assert call(used.proxy_port, "/stranger", "POST").status == 405

    for token, expected in {"none": [], "some": ["api/open?key=***"], "all": ["api/closed?key=***"]}.items():
        monkeypatch.setenv("HOLDFAST_TOKEN", token)
        page = call(asked.admin_port, "/v1/overview", Authorization=f"Bearer {token}").body.decode()
        for text in (holdfast(asked, "check"), holdfast(asked, "upstream", "show", "api"), page):
            assert re.findall(r'Recent URL: ([^"\s]+)', text) == expected and "hush" not in text
    holdfast(asked, "debug", "bundle", str(tmp_path / "bundle.tar.gz"))
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        for name in ("check.txt", "upstreams.json"):
            text = bundle.extractfile(f"holdfast-debug/{name}").read()
            assert b"no_store" in text and b"api/closed" not in text
