"""Requests share a response only if they are the same to the origin."""

import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import FRESH, SERVICE_KEY, call, stored, until

DOWN = (503, {}, b"down")


@pytest.fixture(scope="module")
def nodes(start_for_module):
    proxy = {"fallback": "all", "per_caller": True, "vary_headers": ["X-Tenant", "x-partition-key"]}
    return start_for_module({"headers": {"authorization": SERVICE_KEY}}, proxy=proxy, nodes=3, shards=2)


def echo(*names, **headers):
    return lambda request: (200, FRESH | headers, " ".join(str(request.headers[name]) for name in names).encode())


@pytest.mark.parametrize("header", ["X-Tenant", "X-Partition-Key", "Stripe-Account"])
@pytest.mark.parametrize("own", [{}, {"Authorization": "own"}], ids=["shared", "per-caller"])
def test_each_account_has_its_own_response(api, ports, header, own):
    path = f"/accounts/{header}/{len(own)}"
    api.routes[path] = echo(header, "Authorization", "X-Language", Vary="X-Language")
    credential = own.get("Authorization", SERVICE_KEY)
    requests = [(account, language) for account in ("north", "south", None) for language in ("de", "fr")]

    def read(port, send, account, language):
        return send(port, path, X_Language=language, **own, **({header: account} if account else {}))

    for port in ports:
        for account, language in requests:
            assert read(port, stored, account, language).body.decode() == f"{account} {credential} {language}"
        api.routes[path] = DOWN
    assert len(api.seen(path)) == len(requests)
    assert read(ports[0], call, "west", "de").status == 503


def select_by_tenant(node):
    """Reloads the node with `x-tenant` in `vary_headers`. `/probe` must be stored for a tenant."""
    path = node.data_dir.with_suffix(".yaml")
    config = json.loads(path.read_text())
    config["proxies"]["api"]["vary_headers"] = ["x-tenant"]
    path.write_text(json.dumps(config))
    node.process.send_signal(signal.SIGHUP)
    until(lambda: call(node.proxy_port, "/probe").body == b"None")


def test_call_from_before_the_setting_serves_only_its_tenant(start, own_api):
    [node] = start({"url": own_api.url})
    respond = own_api.routes["/plan"] = own_api.routes["/probe"] = echo("X-Tenant")
    for target in ("/plan", "/probe"):
        stored(node.proxy_port, target, X_Tenant="north")
    select_by_tenant(node)
    own_api.routes["/plan"] = lambda sent: time.sleep(0.5) or respond(sent)
    tenants = ["north", None, "south"] * 3

    def read(tenant):
        headers = {"X_Tenant": tenant} if tenant else {}
        return call(node.proxy_port, "/plan", Cache_Control="no-cache", **headers).body.decode()

    with ThreadPoolExecutor(len(tenants)) as pool:
        assert list(pool.map(read, tenants)) == [str(tenant) for tenant in tenants]


def test_response_from_before_the_setting_serves_only_its_tenant(start, own_api):
    [node] = start({"url": own_api.url})
    own_api.routes["/plan"] = own_api.routes["/probe"] = echo("X-Tenant")
    for target in ("/plan", "/probe"):
        stored(node.proxy_port, target, X_Tenant="north")
    select_by_tenant(node)
    own_api.routes["/plan"] = DOWN
    assert call(node.proxy_port, "/plan", X_Tenant="north").body == b"north"
    assert [call(node.proxy_port, "/plan", **tenant).status for tenant in ({"X_Tenant": "south"}, {})] == [503] * 2


@pytest.mark.parametrize(
    ("header", "credential"), [("Cookie", SERVICE_KEY), ("X-Continuation-Token", SERVICE_KEY), ("X-Api-Key", None)]
)
def test_only_an_identity_takes_the_upstreams_credential_away(api, port, header, credential):
    path = f"/lent/{header}"
    api.routes[path] = echo(header, "Authorization")
    for method in ("GET", "GET", "PUT"):
        for value in ("one", "two"):
            assert call(port, path, method, **{header: value}).body.decode() == f"{value} {credential}"


def test_range_of_items_passes_through(api, port):
    api.routes["/rows"] = echo("Range")
    pages = ["items=0-9", "items=10-19", "20-29"]
    assert [call(port, "/rows", Range=page).body.decode() for page in pages] == pages


@pytest.mark.parametrize("method", ["PUT", "POST"])
def test_write_reaches_every_query_of_its_path_and_keeps_it_for_an_outage(api, ports, method):
    path, targets = f"/kv/{method}", [f"/kv/{method}", f"/kv/{method}?fields=a"]

    def respond(request):
        # The outage begins with the last write, or a refresh could follow that first.
        writes = sum(seen.method == method for seen in api.seen(path))
        return DOWN if request.method == "GET" and writes == len(ports) else (200, FRESH, b"%d" % writes)

    api.routes[path] = respond
    for number, writer in enumerate(ports):
        for port in ports:
            assert [stored(port, target).body for target in targets] == [b"%d" % number] * 2
        assert call(writer, f"{path}?cas={number}", method).status == 200
    assert [call(ports[0], target).body for target in targets] == [b"2"] * 2


def test_variant_serves_an_outage_after_the_first_response_is_withdrawn(start, own_api):
    [node] = start({"url": own_api.url})

    def read(language, **headers):
        return call(node.proxy_port, "/greeting", X_Language=language, **headers)

    own_api.routes["/greeting"] = echo("X-Language", Vary="X-Language")
    for language in ("de", "fr"):
        stored(node.proxy_port, "/greeting", X_Language=language)
    own_api.routes["/greeting"] = (200, {"Cache-Control": "no-store"}, b"once")
    assert read("de", Cache_Control="no-cache").body == b"once"
    until(lambda: read("de", Cache_Control="only-if-cached").status == 504)
    own_api.routes["/greeting"] = DOWN
    assert [read(language).body for language in ("fr", "de")] == [b"fr", b"down"]


def test_variant_without_a_first_response_waits_once_for_an_explicit_timeout(start, own_api, stack):
    [node] = start({"url": own_api.url}, proxy={"vary_headers": []}, policy_defaults={"hard_timeout": "2s"})
    own_api.routes["/greeting"] = echo("X-Language", Vary="X-Language")
    for language in ("de", "fr"):
        stored(node.proxy_port, "/greeting", X_Language=language)
    own_api.routes["/greeting"] = (200, {"Cache-Control": "no-store"}, b"once")
    call(node.proxy_port, "/greeting", X_Language="de", Cache_Control="no-cache")
    until(lambda: call(node.proxy_port, "/greeting", X_Language="de", Cache_Control="only-if-cached").status == 504)
    hang = threading.Event()
    stack.callback(hang.set)
    own_api.routes["/greeting"] = lambda _: hang.wait() and DOWN
    calls = len(own_api.seen("/greeting"))
    assert call(node.proxy_port, "/greeting", X_Language="fr").body == b"fr"
    assert len(own_api.seen("/greeting")) == calls + 1


def test_304_keeps_the_bodys_type(api, port):
    api.routes["/typed"] = (200, FRESH | {"ETag": '"a"'}, b"{}")
    stored(port, "/typed")
    api.routes["/typed"] = (304, FRESH | {"ETag": '"a"', "Content-Type": "text/html", "X-Round": "2"}, b"")
    headers = call(port, "/typed", Cache_Control="no-cache").headers
    assert (headers["Content-Type"], headers["X-Round"]) == ("application/json", "2")
