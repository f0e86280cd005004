"""A request reaches the origin once, as it was sent, however slow or large it or its response is."""

import http.client
import itertools
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM

import pytest
from api import DEFAULTS, FRESH, call, stored, until

# Longer than the default `fetch_timeout`.
SLOW = 4.5
DOWN = (503, {}, b"down")
MIB = 1 << 20


@pytest.fixture(scope="module")
def nodes(start_for_module):
    return start_for_module({}, nodes=3, proxy={"fallback": "all"}, **DEFAULTS)


def after(seconds, response):
    return lambda _: time.sleep(seconds) or response


def cached(port, path, **headers):
    return call(port, path, Cache_Control="only-if-cached", **headers)


def open_response(stack, port, path):
    connection = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)))
    connection.request("GET", path)
    return connection.getresponse()


def test_late_response_replaces_the_one_that_its_reader_left_with(api, port, stack):
    api.routes["/list"] = (200, {"Cache-Control": "no-cache"}, b"old")
    stored(port, "/list")
    released = threading.Event()
    stack.callback(released.set)
    api.routes["/list"] = lambda _: released.wait() and (200, FRESH, b"new")
    assert call(port, "/list").body == b"old"
    released.set()
    until(lambda: cached(port, "/list").body == b"new")


def test_read_returns_to_its_call_if_another_variant_has_replaced_its_response(api, port, stack):
    headers = {"Cache-Control": "max-age=1", "Vary": "User-Agent"}
    api.routes["/menu"] = (200, headers, b"old")
    assert call(port, "/menu", User_Agent="desktop").body == b"old"
    time.sleep(2.5)
    api.routes["/menu"] = after(SLOW + 1, (200, headers, b"new"))
    read = stack.enter_context(ThreadPoolExecutor(1)).submit(call, port, "/menu", User_Agent="desktop")
    until(lambda: len(api.seen("/menu")) == 2)
    api.routes["/menu"] = (200, headers, b"short")
    assert call(port, "/menu", "PUT", b"new").status == 200
    assert call(port, "/menu", User_Agent="phone").body == b"short"
    assert read.result().body == b"new"
    assert len(api.seen("/menu")) == 4


def test_call_outlives_its_caller(api, port):
    api.routes["/left"] = after(1, (200, FRESH, b"left"))
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/left")
        until(lambda: api.seen("/left"))
    until(lambda: cached(port, "/left").status == 200)
    assert len(api.seen("/left")) == 1


def test_stream_arrives_at_once_and_survives_a_leader_transfer(start, own_api, stack):
    follower, successor, leader = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    moved = threading.Event()
    stack.callback(moved.set)

    def lines():
        yield b"first\n"
        moved.wait()
        yield b"second\n"

    own_api.routes["/lines"] = lambda _: (200, FRESH, lines())
    response = open_response(stack, follower.proxy_port, "/lines")
    assert response.readline() == b"first\n"
    command = ["--endpoints", f"127.0.0.1:{leader.client_port}", "cluster", "transfer-leader", successor.name]
    subprocess.run([Path(leader.process.args[0]).with_name("holdfast"), *command], check=True)
    until(lambda: successor.metric("is_leader") == 1)
    moved.set()
    assert response.read() == b"second\n"
    until(lambda: cached(follower.proxy_port, "/lines").status == 200)
    assert len(own_api.requests) == 1


def test_followers_call_outlasts_a_leader_that_stops(start, own_api):
    follower, _, leader = start({"url": own_api.url}, nodes=3, **DEFAULTS)

    def respond_once_stopped(_):
        leader.process.terminate()
        leader.process.wait()
        return 200, FRESH, b"paid"

    own_api.routes["/paid"] = respond_once_stopped
    assert call(follower.proxy_port, "/paid").body == b"paid"
    assert len(own_api.requests) == 1


@pytest.mark.parametrize("signal", [SIGKILL, SIGTERM, SIGSTOP], ids=["crash", "shutdown", "freeze"])
@pytest.mark.parametrize("headers", [FRESH, {"Cache-Control": "no-store"}], ids=["stored", "unstored"])
def test_body_outlives_the_leader(start, own_api, stack, signal, headers):
    *followers, leader = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    stack.callback(leader.process.kill)
    deposed = threading.Event()
    stack.callback(deposed.set)

    def lines():
        yield b"first\n"
        deposed.wait()
        yield b"second\n"

    own_api.routes["/lines"] = lambda _: (200, headers, lines())
    response = open_response(stack, followers[0].proxy_port, "/lines")
    assert response.readline() == b"first\n"
    leader.process.send_signal(signal)
    until(lambda: any(node.metric("is_leader") for node in followers))
    deposed.set()
    assert response.read() == b"second\n"
    if headers == FRESH:
        until(lambda: cached(followers[1].proxy_port, "/lines").body == b"first\nsecond\n")
    assert len(own_api.requests) == 1


def test_cut_body_is_not_requested_again(start, own_api, stack):
    follower, *_ = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    received = threading.Event()
    stack.callback(received.set)

    def lines():
        yield b"first\n"
        received.wait()
        yield None

    own_api.routes["/lines"] = lambda _: (200, FRESH, lines())
    response = open_response(stack, follower.proxy_port, "/lines")
    assert response.readline() == b"first\n"
    received.set()
    with pytest.raises(http.client.IncompleteRead):
        response.read()
    assert len(own_api.requests) == 1


def test_origin_that_is_down_gets_no_retries_beside_its_callers(start, own_api):
    [node] = start({"url": own_api.url}, policies=[{"match": "api/*", "refresh": "on_access"}], **DEFAULTS)
    port, paths = node.proxy_port, [f"/items/{number}" for number in range(5)]
    own_api.routes |= dict.fromkeys(paths, (200, {"Cache-Control": "max-age=2"}, b"old"))
    for path in paths:
        stored(port, path)
    own_api.routes |= dict.fromkeys([*paths, "/miss"], DOWN)
    calls = {path: len(own_api.seen(path)) for path in paths}
    assert all(call(port, path).body == b"old" for path in paths)
    until(lambda: all(len(own_api.seen(path)) > calls[path] for path in paths))
    before = len(own_api.requests)
    for _ in range(10):
        assert call(port, "/miss").status == 503
        time.sleep(0.4)
    assert len(own_api.requests) - before == 10

    own_api.routes |= dict.fromkeys([*paths, "/miss"], (200, FRESH, b"new"))
    assert call(port, "/miss").body == b"new"
    until(lambda: all(cached(port, path).body == b"new" for path in paths))


def test_range_of_a_small_slow_body_takes_one_call(start, stack):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.settimeout(30)
    [node] = start({"url": f"http://127.0.0.1:{listener.getsockname()[1]}"}, **DEFAULTS)
    pool = stack.enter_context(ThreadPoolExecutor(1))
    response = pool.submit(call, node.proxy_port, "/slow", Range="bytes=4-5")
    with listener.accept()[0] as connection:
        listener.close()
        connection.recv(4096)
        connection.sendall(b"HTTP/1.1 200 OK\r\nCache-Control: no-store\r\nContent-Length: 8\r\n\r\n0123")
        time.sleep(2)
        connection.sendall(b"4567")
        assert (response.result().status, response.result().body) == (206, b"45")


def test_caller_that_stops_reading_delays_no_other(api, ports, stack):
    body = b"x" * (6 * MIB)
    api.routes["/unread"] = after(0.5, (200, FRESH, body))
    open_response(stack, ports[0], "/unread")
    assert all(call(port, "/unread").body == body for port in ports)
    assert len(api.seen("/unread")) == 1


def test_download_and_upload_through_a_follower_take_little_memory(start, own_api, stack):
    nodes = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    port, part, count = nodes[0].proxy_port, bytes(MIB), 200
    own_api.routes["/blob"] = lambda sent: (
        (200, FRESH, itertools.repeat(part, count)) if sent.method == "GET" else (201, {}, b"%d" % len(sent.body))
    )
    assert call(port, "/blob", "PUT", b"warm").status == 201
    before = [node.memory_bytes("VmHWM") for node in nodes]
    response = open_response(stack, port, "/blob")
    assert sum(map(len, iter(lambda: response.read(MIB), b""))) == count * MIB
    upload = call(port, "/blob", "PUT", itertools.repeat(part, count), Content_Length=str(count * MIB))
    assert int(upload.body) == count * MIB
    for node, peak in zip(nodes, before, strict=True):
        assert node.memory_bytes("VmHWM") - peak < count * MIB / 4
    assert len(own_api.requests) == 3


def test_timeouts_are_settings(start, own_api, hang, stack):
    limits = {"response_timeout": "1s", "idle_timeout": "1s"}
    [node] = start({"url": own_api.url}, proxy=limits, **DEFAULTS)
    own_api.routes["/silent"] = hang
    assert [call(node.proxy_port, "/silent", method).status for method in ("GET", "PUT")] == [504, 504]

    def events():
        yield b"data: 1\n\n"
        yield hang(None)

    own_api.routes["/events"] = lambda _: (200, {"Content-Type": "text/event-stream"}, events())
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):
        open_response(stack, node.proxy_port, "/events").read()


def test_headers_of_one_call_are_sent_with_it_and_never_again(api, nodes, port):
    headers = {"X_Request_Id": "call-17", "Traceparent": "00-" + "a" * 32 + "-" + "b" * 16 + "-01"}
    api.routes["/traced"] = (200, FRESH, b"{}")
    stored(port, "/traced", **headers)
    entry = call(nodes[0].client_port, "/v1/kv/api/traced", Cache_Control="no-cache")
    assert entry.status == 200
    assert b"call-17" not in entry.body
    own, refresh = api.seen("/traced")
    assert (own.headers["X-Request-Id"], own.headers["Traceparent"]) == tuple(headers.values())
    assert refresh.headers["X-Request-Id"] is None


def test_head_stays_a_head_and_survives_an_outage(api, port):
    api.routes["/link"] = (200, {"Cache-Control": "max-age=1"}, b"download")
    assert call(port, "/link", "HEAD").headers["Content-Length"] == "8"
    until(lambda: call(port, "/link", "HEAD", Cache_Control="only-if-cached").status == 200)
    api.routes["/link"] = DOWN
    assert call(port, "/link", "HEAD", Cache_Control="no-cache").status == 200
    assert {sent.method for sent in api.seen("/link")} == {"HEAD"}
    assert call(port, "/link").status == 503


def test_head_does_not_return_to_an_older_response_to_get(api, port):
    api.routes["/nightly"] = (200, FRESH | {"X-Version": "1"}, b"download")
    assert stored(port, "/nightly").status == 200
    time.sleep(1.2)
    api.routes["/nightly"] = (200, FRESH | {"X-Version": "2"}, b"download")
    assert call(port, "/nightly", "HEAD", Cache_Control="no-cache").headers["X-Version"] == "2"
    assert call(port, "/nightly", "HEAD").headers["X-Version"] == "2"
    assert len(api.seen("/nightly")) == 2


def test_pause_does_not_extend_a_stale_window(start, own_api, stack):
    [node] = start({"url": own_api.url})
    pool = stack.enter_context(ThreadPoolExecutor(1))
    brief = {"Cache-Control": "max-age=1, stale-while-revalidate=2"}
    own_api.routes["/rate"] = after(0.5, (200, brief, b"old"))
    read = pool.submit(call, node.proxy_port, "/rate")
    until(lambda: own_api.seen("/rate"))
    node.process.send_signal(SIGSTOP)
    time.sleep(3.5)
    own_api.routes["/rate"] = after(0.5, (200, brief, b"new"))
    node.process.send_signal(SIGCONT)
    assert read.result().body == b"old"
    assert call(node.proxy_port, "/rate").body == b"new"


def test_ranges_and_validators_of_an_unstorable_response_pass(start, own_api):
    [node] = start({"url": own_api.url})
    private = {"Cache-Control": "private", "ETag": '"1"'}

    def respond(sent):
        if sent.headers["If-None-Match"]:
            return 304, private, b""
        if sent.headers["Range"]:
            return 206, private | {"Content-Range": "bytes 0-1/6"}, b"ab"
        return 200, private, b"abcdef"

    own_api.routes["/file"] = respond
    for _ in range(5):
        assert call(node.proxy_port, "/file", Range="bytes=0-1")[::2] == (206, b"ab")
        assert call(node.proxy_port, "/file", If_None_Match='"1"').status == 304
    whole = [sent for sent in own_api.requests if not sent.headers["Range"] and not sent.headers["If-None-Match"]]
    # The prediction's period may end once.
    assert len(whole) in (1, 2)
    assert len(own_api.requests) == 10


def test_range_of_items_survives_an_outage(api, port):
    api.routes["/rows"] = lambda sent: (206, {"Cache-Control": "no-cache"}, sent.headers["Range"].encode())
    for page in ("items=0-9", "items=10-19"):
        assert call(port, "/rows", Range=page).body == page.encode()
    api.routes["/rows"] = DOWN
    for page in ("items=0-9", "items=10-19"):
        assert call(port, "/rows", Range=page)[::2] == (206, page.encode())


def test_read_after_a_write_does_not_wait_for_an_earlier_call(api, port, stack):
    released = threading.Event()
    pool = stack.enter_context(ThreadPoolExecutor(1))
    stack.callback(released.set)
    api.routes["/order"] = lambda _: released.wait() and (200, FRESH, b"old")
    earlier = pool.submit(call, port, "/order")
    until(lambda: api.seen("/order"))
    api.routes["/order"] = (200, FRESH, b"new")
    assert call(port, "/order", "PUT", b"new").status == 200
    assert call(port, "/order").body == b"new"
    assert not earlier.done()
    released.set()
    assert earlier.result().body == b"old"
    assert call(port, "/order").body == b"new"


@pytest.mark.parametrize("earlier", [(200, FRESH, b"earlier"), (404, {}, b"gone")], ids=["stored", "withdrawn"])
def test_later_of_two_calls_that_a_write_overtakes_is_kept_as_stale(start, own_api, stack, earlier):
    [node] = start({"url": own_api.url})
    port = node.proxy_port
    # However long this call takes, no later read has a reason to join another's.
    own_api.routes["/stock"] = after(0.5, (200, {"Cache-Control": "no-cache"}, b"first"))
    assert stored(port, "/stock").body == b"first"
    pool = stack.enter_context(ThreadPoolExecutor(2))
    reads = []
    for response in (earlier, (200, FRESH, b"later")):
        released = threading.Event()
        stack.callback(released.set)
        own_api.routes["/stock"] = lambda _, released=released, response=response: released.wait() and response
        reads.append((released, pool.submit(call, port, "/stock"), response[2]))
        until(lambda: len(own_api.seen("/stock")) == 1 + len(reads))
    own_api.routes["/stock"] = (200, {}, b"written")
    assert call(port, "/stock?reserve=1", "POST", b"1").status == 200
    own_api.routes["/stock"] = DOWN
    for released, read, body in reads:
        released.set()
        assert read.result().body == body
        # A scan commits the pending fill.
        assert call(node.client_port, "/v1/kv?prefix=api/stock&keys_only=true").status == 200
    response = call(port, "/stock")
    assert (response.status, response.body) == (200, b"later")
    assert "STALE_ON_ERROR" in response.headers["Cache-Status"]


def test_commit_of_an_earlier_call_keeps_no_reader_from_a_later_one(start, own_api, stack):
    [node] = start({"url": own_api.url})
    port = node.proxy_port
    own_api.routes["/stock"] = (200, FRESH, b"first")
    stored(port, "/stock")
    pool = stack.enter_context(ThreadPoolExecutor(3))

    def write_and_read(body):
        own_api.routes["/stock"] = (200, {}, b"written")
        assert call(port, "/stock", "POST", b"1").status == 200
        released = threading.Event()
        stack.callback(released.set)
        own_api.routes["/stock"] = lambda _: released.wait() and (200, FRESH, body)
        calls = len(own_api.seen("/stock"))
        read = pool.submit(call, port, "/stock")
        until(lambda: len(own_api.seen("/stock")) > calls)
        return released, read

    release_earlier, earlier = write_and_read(b"earlier")
    release_later, later = write_and_read(b"later")
    own_api.routes["/stock"] = (200, FRESH, b"needless")
    release_earlier.set()
    assert earlier.result().body == b"earlier"
    # A scan commits the pending fill.
    assert call(node.client_port, "/v1/kv?prefix=api/stock&keys_only=true").status == 200
    joined = pool.submit(call, port, "/stock")
    until(lambda: joined.done() or node.metric("flights_joined_total"))
    release_later.set()
    assert [read.result().body for read in (later, joined)] == [b"later", b"later"]


def test_hung_endpoint_gets_only_its_share_of_the_timeout(start, own_api, stack):
    hung = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    urls = [f"http://127.0.0.1:{hung.getsockname()[1]}", own_api.url]
    [node] = start({"endpoints": [{"url": url} for url in urls]}, **DEFAULTS)
    own_api.routes["/a"] = (200, FRESH, b"second")
    # The client gives up before `response_timeout`.
    assert call(node.proxy_port, "/a").body == b"second"


def test_endpoint_that_stalls_after_its_head_is_replaced(start, api, own_api):
    [node] = start({"endpoints": [{"url": api.url}, {"url": own_api.url}]}, **DEFAULTS)
    api.routes["/stalled"] = (200, FRESH | {"Content-Length": 6}, b"fi")
    own_api.routes["/stalled"] = (200, FRESH, b"second")
    assert call(node.proxy_port, "/stalled").body == b"second"


def test_known_long_poll_is_sent_to_one_endpoint(start, own_api):
    urls = [f"{own_api.url}/one", f"{own_api.url}/two"]
    [node] = start({"endpoints": [{"url": url} for url in urls]}, **DEFAULTS)
    own_api.routes["/one/poll"] = own_api.routes["/two/poll"] = after(SLOW, (200, {}, b"message"))
    assert call(node.proxy_port, "/poll?since=1").body == b"message"
    own_api.requests.clear()
    assert call(node.proxy_port, "/poll?since=2").body == b"message"
    assert len(own_api.requests) == 1


def test_range_is_sent_if_the_whole_outlasts_a_configured_timeout(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults={"hard_timeout": "1s"})
    own_api.routes["/video"] = lambda sent: (
        (206, FRESH | {"Content-Range": "bytes 0-1/6"}, b"ab")
        if sent.headers["Range"]
        else (200, FRESH | {"Content-Length": 6}, b"a")
    )
    assert call(node.proxy_port, "/video", Range="bytes=0-1")[::2] == (206, b"ab")


def test_client_with_validators_gets_a_response_stored_once_it_is_public(start, own_api):
    [node] = start({"url": own_api.url})
    headers = {"Cache-Control": "private", "ETag": '"1"'}
    own_api.routes["/a"] = lambda sent: (304, headers, b"") if sent.headers["If-None-Match"] else (200, headers, b"a")
    for control in ("private", "max-age=600"):
        headers["Cache-Control"] = control
        assert [call(node.proxy_port, "/a", If_None_Match='"1"').status for _ in range(3)] == [304] * 3
    until(lambda: cached(node.proxy_port, "/a").status == 200)
