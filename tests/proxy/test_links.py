"""Links in headers lead to the proxy, and `check` reports those in bodies that do not."""

import gzip
import json

import pytest
from api import FRESH, call, stored, until
from test_protection import causes, follow_advice, holdfast


def test_paging_headers_lead_to_the_proxy(start, own_api):
    follower, *_ = start({"url": f"{own_api.url}/v1?key=secret"}, nodes=3, proxy={"bypass": ["/live"]})
    proxy = f"http://127.0.0.1:{follower.proxy_port}"
    rewritten = {
        "Next-Page": (f"{own_api.url}/v1/items?page=2&key=secret", f"{proxy}/items?page=2"),
        "X-Pagination-Prev": ("/v1/items?page=0", "/items?page=0"),
        "X-Paging-Links": (f'<{own_api.url}/v1/items?page=9>; rel="last"', f'<{proxy}/items?page=9>; rel="last"'),
    }
    kept = {
        "X-Next": "/9j+4A==",
        "X-Next-Cursor": "/v1/abc",
        "X-Amz-Meta-Next-Page": f"{own_api.url}/v1/items",
        "X-Preview-Url": f"{own_api.url}/v1/items",
        "X-Last-Page": f"{own_api.url}/v2/items",
        "X-First-Page": "http://other.test/v1/items",
        "X-Issuer": f"{own_api.url}/v1/",
    }
    sent = kept | {name: old for name, (old, _) in rewritten.items()}
    expected = sent | {name: new for name, (_, new) in rewritten.items()}
    own_api.routes["/v1/items"] = own_api.routes["/v1/live"] = (200, FRESH | sent, b"[]")
    miss = stored(follower.proxy_port, "/items")
    for response in (miss, call(follower.proxy_port, "/items"), call(follower.proxy_port, "/live")):
        assert {name: response.headers[name] for name in sent} == expected


@pytest.mark.parametrize(
    ("headers", "encode"),
    [
        (FRESH, lambda url: json.dumps({"results": [0] * 50_000, "next": url}).encode()),
        ({}, lambda url: json.dumps({"next": url}).replace("/", "\\/").encode()),
        ({"Content-Type": "text/html", "Cache-Control": "no-store"}, lambda url: f"<a href='{url}'>".encode()),
        ({"Content-Type": "text/xml", "Content-Encoding": "gzip"}, lambda url: gzip.compress(f"<a>{url}</a>".encode())),
    ],
)
def test_links_in_a_body_are_reported_with_a_remedy_that_works(start, own_api, headers, encode):
    def page(request):
        return 200, headers, encode(f"http://{request.headers['Host']}/items?page=2")

    own_api.routes["/items"] = page
    node, *_ = start({"url": own_api.url}, proxy={"default_ttl": "0s"})
    host = f"127.0.0.1:{node.proxy_port}"

    def is_reported():
        assert call(node.proxy_port, "/items").status == 200
        return "body_links" in causes(node)

    until(is_reported)
    report = holdfast(node, "check")
    assert "some body_links" in report and f'`headers: {{host: "{host}"}}`' in report
    follow_advice(node, "body_links", http={"headers": {"host": host}})
    body = call(node.proxy_port, "/items?page=2").body
    assert host.encode() in (gzip.decompress(body) if "Content-Encoding" in headers else body)


@pytest.mark.parametrize(("base", "http"), [("/v1", {}), ("", {"headers": {"host": "proxy.test"}})])
def test_keeping_the_name_is_advised_where_the_host_cannot_help(start, own_api, base, http):
    [node] = start({"url": own_api.url + base} | http)
    link = json.dumps(f"{own_api.url}{base}/a").encode()
    own_api.routes = {
        f"{base}/named": (200, FRESH, link),
        f"{base}/image": (200, FRESH | {"Content-Type": "image/png"}, link),
        f"{base}/elsewhere": (200, FRESH, b'"http://other.test/v1/a"'),
        f"{base}/fixed": (200, FRESH, link),
    }
    call(node.proxy_port, "/named", Host=own_api.url.removeprefix("http://"))
    for target in ("/image", "/elsewhere", "/fixed"):
        call(node.proxy_port, target)
    until(lambda: causes(node).get("body_links", {}).get("explanation", "").endswith("api/fixed"))
    cause = causes(node)["body_links"]
    assert cause["responses"] == 1
    assert "keep the origin's name" in cause["remedy"] and "host:" not in cause["remedy"]


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_request_that_returns_to_its_proxy_is_refused(start, own_api, method):
    follower, other, leader = start({"url": own_api.url}, nodes=3)

    def balance(request):
        """Stands for a load balancer under the origin's name."""
        response = call(other.proxy_port, request.target, request.method, **dict(request.headers))
        return response.status, {}, response.body

    own_api.routes["/a"] = balance
    response = call(follower.proxy_port, "/a", method, Host=own_api.url.removeprefix("http://"))
    assert response.status == 508 and b"leads back to this proxy" in response.body
    assert len(own_api.requests) == 1
    own_api.routes["/b"] = (200, FRESH, b"{}")
    assert call(leader.proxy_port, "/b", method).status == 200
    assert "CDN-Loop" not in own_api.requests[-1].headers
