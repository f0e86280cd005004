"""`fallback` keeps the last response for outages, and changes nothing while the origin works."""

import itertools
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from api import call, stored, until
from harness.process import restart

DOWN = (503, {}, b"down")
PUBLIC = {
    "s-maxage": (200, {"Cache-Control": "public, max-age=1, s-maxage=1"}),
    "must-revalidate": (200, {"Cache-Control": "max-age=1, must-revalidate"}),
    "no-cache": (200, {"Cache-Control": "no-cache"}),
    "short-window": (200, {"Cache-Control": "max-age=1, stale-if-error=1"}),
    "absent": (404, {}),
    "redirect": (302, {"Location": "https://cdn.example/a"}),
    "large": (200, {}),
}
RESTRICTED = {
    "no-store": (200, {"Cache-Control": "no-store"}),
    "private": (200, {"Cache-Control": "private, max-age=600"}),
    "cookie": (200, {"Set-Cookie": "visitor=first"}),
}


@pytest.fixture(scope="module")
def nodes(start_for_module):
    proxy = {"fallback": "all", "withdraw_on": [451]}
    policies = [{"match": "api/slow-copy*", "min_refresh_interval": "1m"}, {"match": "api/off", "stale_if_error": "0s"}]
    return start_for_module({}, proxy=proxy, policies=policies, policy_defaults={"negative_ttl": "1s"}, nodes=3)


def numbered(status, headers, padding=b""):
    numbers = itertools.count()
    return lambda _: (status, headers, b"%d" % next(numbers) + padding)


def has_entry(node, path):
    return call(node.client_port, f"/v1/kv/api{path}", Cache_Control="only-if-cached").status == 200


@pytest.mark.parametrize("fallback", ["public", "all"])
def test_responses_survive_an_outage_and_a_restart(start, own_api, stack, fallback):
    [node] = start({"url": own_api.url}, proxy={"fallback": fallback}, policy_defaults={"negative_ttl": "1s"})
    for name, (status, headers) in (PUBLIC | RESTRICTED).items():
        own_api.routes[f"/{name}"] = (status, headers, name.encode() * (600_000 if name == "large" else 1))
        assert call(node.proxy_port, f"/{name}").status == status
    kept = PUBLIC | RESTRICTED if fallback == "all" else PUBLIC
    until(lambda: all(has_entry(node, f"/{name}") for name in kept))
    own_api.close()
    [node] = restart([node], stack)
    node.wait_until_ready(node.is_writable)
    time.sleep(2)
    for name, headers in itertools.product(PUBLIC | RESTRICTED, [{}, {"Cache_Control": "no-cache"}]):
        response = call(node.proxy_port, f"/{name}", **headers)
        assert response.status == (kept[name][0] if name in kept else 502), name
        assert name not in kept or response.body == own_api.routes[f"/{name}"][2]
        assert "Set-Cookie" not in response.headers


def test_copy_follows_the_origin_at_a_bounded_rate(api, nodes, port):
    for path in ("/copy", "/slow-copy"):
        api.routes[path] = numbered(200, {"Cache-Control": "no-store"})
        call(port, path)
        until(lambda path=path: has_entry(nodes[0], path))
        for _ in range(5):
            call(port, path, Cache_Control="no-cache")
    time.sleep(1.5)
    last = call(port, "/copy").body
    until(lambda: call(nodes[0].client_port, "/v1/kv/api/copy").body.endswith(b"\n" + last))
    api.routes["/copy"] = api.routes["/slow-copy"] = DOWN
    served = call(port, "/copy")
    assert (served.body, call(port, "/slow-copy").body) == (last, b"0")
    assert "fwd=stale" in served.headers["Cache-Status"]


def test_copies_keep_their_variants_apart(api, nodes, port):
    headers = {"Cache-Control": "private", "Vary": "X-Language"}
    api.routes["/varied-copy"] = lambda request: (200, headers, request.headers["X-Language"].encode())
    for language in ("de", "fr", "de", "fr"):
        assert call(port, "/varied-copy", X_Language=language).body.decode() == language
        time.sleep(0.5)
    api.routes["/varied-copy"] = DOWN
    assert [call(port, "/varied-copy", X_Language=it).body for it in ("de", "fr", "it")] == [b"de", b"fr", b"down"]
    assert call(port, "/varied-copy", X_Language="de", Cookie="own").status == 503


@pytest.mark.parametrize("path", ["/denied", "/slow-copy?denied"])
@pytest.mark.parametrize(("status", "later"), [(401, 200), (403, 503), (451, 503)])
def test_copy_does_not_hide_a_denial(api, nodes, port, path, status, later):
    route, target = (path.partition("?")[0], f"{path}{'&' if '?' in path else '?'}{status}")
    api.routes[route] = (200, {"Cache-Control": "no-store"}, b"good")
    call(port, target)
    until(lambda: has_entry(nodes[0], target.replace("?", "%3F")))
    time.sleep(1.1)
    api.routes[route] = (status, {}, b"denied")
    assert call(port, target)[::2] == (status, b"denied")
    api.routes[route] = DOWN
    assert call(port, target).status == later


def test_follower_relays_a_denial_only_once_its_copy_is_gone(api, nodes, port):
    def keeps_copy(number):
        path = f"/denied-often/{number}"
        api.routes[path] = (200, {"Cache-Control": "no-store"}, b"good")
        call(port, path)
        until(lambda: has_entry(nodes[0], path))
        time.sleep(1.1)
        api.routes[path] = (451, {}, b"denied")
        assert call(port, path).status == 451
        return has_entry(nodes[0], path)

    with ThreadPoolExecutor(10) as pool:
        assert not any(pool.map(keeps_copy, range(30)))


def test_listed_status_withdraws_a_stored_response(api, port):
    api.routes["/withdrawn"] = (200, {"Cache-Control": "max-age=1"}, b"good")
    stored(port, "/withdrawn")
    api.routes["/withdrawn"] = (451, {}, b"no")
    until(lambda: call(port, "/withdrawn").status == 451)
    api.routes["/withdrawn"] = DOWN
    assert call(port, "/withdrawn").status != 200


def test_listed_status_withdraws_all_variants(api, port):
    api.routes["/illegal"] = (200, {"Cache-Control": "max-age=600", "Vary": "X-Language"}, b"good")
    for language in ("de", "fr", "it"):
        stored(port, "/illegal", X_Language=language)
    api.routes["/illegal"] = (451, {}, b"no")
    assert call(port, "/illegal", X_Language="fr", Cache_Control="no-cache").status == 451
    api.routes["/illegal"] = DOWN
    until(lambda: all(call(port, "/illegal", X_Language=it).status != 200 for it in ("de", "it")))


@pytest.mark.parametrize("status", [302, 400])
def test_working_origins_other_status_is_relayed(api, ports, status):
    api.routes[f"/moved/{status}"] = (200, {"Cache-Control": "no-cache"}, b"good")
    stored(ports[0], f"/moved/{status}")
    api.routes[f"/moved/{status}"] = (status, {}, b"")
    assert [call(port, f"/moved/{status}").status for port in ports * 2] == [status] * 6
    api.routes[f"/moved/{status}"] = DOWN
    assert call(ports[0], f"/moved/{status}").body == b"good"


def test_no_cache_response_is_rewritten_at_a_bounded_rate(api, port):
    api.routes["/slow-copy/no-cache"] = numbered(200, {"Cache-Control": "no-cache"})
    assert [call(port, "/slow-copy/no-cache").body for _ in range(3)] == [b"0", b"1", b"2"]
    api.routes["/slow-copy/no-cache"] = DOWN
    assert call(port, "/slow-copy/no-cache").body == b"0"


def test_lowering_the_fallback_deletes_restricted_copies(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"fallback": "all"})
    for name in ("cookie", "no-store", "redirect"):
        own_api.routes[f"/{name}"] = (*(PUBLIC | RESTRICTED)[name], b"")
        call(node.proxy_port, f"/{name}")
        until(lambda name=name: has_entry(node, f"/{name}"))
    path = node.data_dir.with_suffix(".yaml")
    path.write_text(path.read_text().replace('"all"', '"public"'))
    node.process.send_signal(signal.SIGHUP)
    until(lambda: not has_entry(node, "/cookie") and not has_entry(node, "/no-store"))
    assert has_entry(node, "/redirect")


def test_policy_can_turn_the_fallback_off(api, port):
    api.routes["/off"] = (200, {"Cache-Control": "no-store"}, b"good")
    assert call(port, "/off").status == 200
    time.sleep(0.5)
    api.routes["/off"] = DOWN
    assert call(port, "/off").status == 503


@pytest.mark.parametrize("control", ["no-cache", "no-store"])
def test_hanging_origin_is_an_outage(start, own_api, control):
    timeouts = {"upstream": {"fetch_timeout": "2s"}, "policy_defaults": {"hard_timeout": "2s"}}
    [node] = start({"url": own_api.url}, proxy={"fallback": "all"}, **timeouts)
    own_api.routes["/a"] = (200, {"Cache-Control": control}, b"good")
    call(node.proxy_port, "/a")
    until(lambda: has_entry(node, "/a"))
    own_api.routes["/a"] = lambda _: time.sleep(60)
    assert [call(node.proxy_port, "/a").body for _ in range(4)] == [b"good"] * 4


def test_full_quota_refuses_only_the_copy(start, own_api):
    policy = {"match": "api/*", "max_bytes": "16KiB", "eviction": "never"}
    [node] = start({"url": own_api.url}, proxy={"fallback": "all"}, policies=[policy])
    own_api.routes["/a"] = lambda request: (200, {"Cache-Control": "no-store"}, request.target.encode() * 1000)
    numbers = itertools.count()

    def is_refused():
        target = f"/a?{next(numbers)}"
        assert call(node.proxy_port, target).body == target.encode() * 1000
        return any(node.samples("commits_total", "unstored"))

    until(is_refused)
