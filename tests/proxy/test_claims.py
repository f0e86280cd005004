"""The caller's node calls the origin. The leader only makes nodes wait for each other, and no read depends on that."""

import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from signal import SIGCONT

import pytest
from api import DEFAULTS, FRESH, call, until
from regions import FAR, HOME, Document, cached, two_regions


def calls_of(nodes):
    return [node.metric("upstream_calls_total") for node in nodes]


def held(stack, response):
    """Returns an event, and a route that responds once it is set."""
    released = threading.Event()
    stack.callback(released.set)
    return released, lambda _: released.wait() and response


def test_urls_that_each_node_reads_cost_one_call_each(start, own_api):
    nodes = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    own_api.routes["/a"] = (200, FRESH, b"a")
    for number in range(40):
        assert [call(node.proxy_port, f"/a?{number}").body for node in nodes] == [b"a"] * 3
    assert len(own_api.requests) == 40
    assert calls_of(nodes) == [40, 0, 0]


def test_unreusable_response_needs_no_leader(start, own_api, stack):
    follower, *others = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    own_api.routes["/a"] = document = Document({"Cache-Control": "no-cache"})
    assert call(follower.proxy_port, "/a").body == b"first"
    assert calls_of([follower, *others]) == [1, 0, 0]
    for node in others:
        node.freeze()
        stack.callback(node.process.send_signal, SIGCONT)
    document.body = b"second"
    assert call(follower.proxy_port, "/a").body == b"second"


def test_frozen_node_loses_its_claim(start, own_api, hang, stack):
    frozen, other, _ = start({"url": own_api.url}, nodes=3)
    pool = stack.enter_context(ThreadPoolExecutor(1))
    stack.callback(frozen.process.kill)
    own_api.routes["/a"] = hang
    pool.submit(call, frozen.proxy_port, "/a")
    until(lambda: own_api.requests)
    frozen.freeze()
    own_api.routes["/a"] = (200, FRESH, b"own")
    assert call(other.proxy_port, "/a").body == b"own"
    assert len(own_api.requests) == 2


def test_read_awaiting_its_head_outlives_the_leader(start, own_api, stack):
    *followers, leader = start({"url": own_api.url}, nodes=3)
    pool = stack.enter_context(ThreadPoolExecutor(2))
    released, own_api.routes["/a"] = held(stack, (200, FRESH, b"a"))
    reads = [pool.submit(call, node.proxy_port, "/a") for node in followers]
    until(lambda: own_api.requests and leader.metric("flights_joined_total"))
    leader.process.kill()
    until(lambda: len(own_api.requests) == 2)
    released.set()
    assert [read.result().body for read in reads] == [b"a"] * 2
    assert calls_of(followers) == [1, 1]


def test_other_nodes_do_not_wait_for_a_long_stream(start, own_api, hang):
    first, second, _ = start({"url": own_api.url}, nodes=3)

    def lines():
        yield b"first\n"
        yield hang(None)

    own_api.routes["/a"] = lambda _: (200, FRESH, lines())
    with socket.create_connection(("127.0.0.1", first.proxy_port)) as streaming:
        streaming.sendall(b"GET /a HTTP/1.1\r\nHost: localhost\r\nAccept-Encoding: identity\r\n\r\n")
        until(lambda: own_api.requests)
        own_api.routes["/a"] = (200, FRESH, b"whole")
        assert call(second.proxy_port, "/a").body == b"whole"


@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=["earlier_first", "later_first"])
@pytest.mark.parametrize("later_node", [1, 2], ids=["follower", "leader"])
def test_later_call_wins_whichever_node_makes_it(start, own_api, stack, order, later_node):
    nodes = start({"url": own_api.url}, nodes=3)
    pool = stack.enter_context(ThreadPoolExecutor(2))
    reads = []
    for node, body in ((nodes[0], b"earlier"), (nodes[later_node], b"later")):
        released, own_api.routes["/a"] = held(stack, (200, FRESH, body))
        reads.append((released, pool.submit(call, node.proxy_port, "/a", Cache_Control="no-cache"), body))
        until(lambda: len(own_api.requests) == len(reads))
        # Nodes know the log's time only roughly.
        time.sleep(0.3)
    for released, read, body in (reads[index] for index in order):
        released.set()
        assert read.result().body == body
    for node in nodes:
        assert call(node.client_port, "/v1/kv?prefix=api/&keys_only=true").status == 200
    until(lambda: {cached(node, "/a") for node in nodes} == {b"later"})


def test_learner_of_many_shards_makes_its_calls_at_once(tmp_path):
    with two_regions(tmp_path, shards=16, upstream={"fetch_from": "region"}) as regions:
        # Sooner than the default limit lets a queued call pass.
        together = threading.Barrier(12, timeout=0.9)
        regions.endpoints[FAR].routes["/a"] = lambda _: (200, FRESH, b"%d" % together.wait())
        with ThreadPoolExecutor(12) as pool:
            bodies = pool.map(lambda number: call(regions.far.proxy_port, f"/a?{number}").body, range(12))
            assert len(set(bodies)) == 12
        assert len(regions.endpoints[FAR].requests) == 12


def test_calls_without_readers_are_bounded(start, own_api, hang):
    [node] = start({"url": own_api.url}, memory={"limit": "256MiB"})
    own_api.routes["/a"] = hang

    def give_up(number):
        with socket.create_connection(("127.0.0.1", node.proxy_port)) as connection:
            connection.sendall(b"GET /a?%d HTTP/1.1\r\nHost: localhost\r\n\r\n" % number)
            until(lambda: any(request.target == f"/a?{number}" for request in own_api.requests))

    def is_open(connection):
        with suppress(BlockingIOError):
            return connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) != b""
        return True

    with ThreadPoolExecutor(100) as pool:
        list(pool.map(give_up, range(400)))
    until(lambda: sum(map(is_open, own_api.connections)) <= 256)
    assert sum(map(is_open, own_api.connections)) >= 100


@pytest.mark.parametrize("fetch_from", [None, "leader"])
def test_learner_without_a_route_reads_through_the_leader(tmp_path, own_api, stack, fetch_from):
    # This path exists only for the voter.
    http = {"url": "http://api.example", "unix": "/proc/self/cwd/origin.sock"}
    handler = type("Handler", (own_api.RequestHandlerClass,), {"disable_nagle_algorithm": False})
    server = stack.enter_context(socketserver.ThreadingUnixStreamServer(str(tmp_path / "origin.sock"), handler))
    server.daemon_threads = True
    server.routes, server.requests, server.connections = own_api.routes, own_api.requests, own_api.connections
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    stack.callback(server.shutdown)
    regions = stack.enter_context(two_regions(tmp_path, upstream={"http": http, "fetch_from": fetch_from}))
    large = bytes(20 << 20)
    own_api.routes |= {"/small": (200, FRESH, b"small"), "/large": (200, FRESH, large)}
    assert [call(regions.far.proxy_port, path).body for path in ("/small", "/large")] == [b"small", large]
    until(lambda: cached(regions.voters[0], "/small"))
    assert calls_of(regions.nodes) == [0, 2]
    assert len(own_api.connections) == 1


def test_fetch_from_leader_opens_the_connection_there(tmp_path):
    with two_regions(tmp_path, upstream={"fetch_from": "leader"}) as regions:
        regions.serve("/a", Document())
        assert call(regions.far.proxy_port, "/a").body == b"first"
        [connection] = regions.endpoints[HOME].connections
        assert regions.nodes[regions.network.caller(connection)] == regions.voters[0]
        assert [call(regions.far.proxy_port, f"/a?{number}").body for number in range(2)] == [b"first"] * 2
        assert regions.reads("/a") == [HOME] * 3


def test_retry_after_holds_the_misses_of_all_nodes(start, own_api):
    nodes = start({"url": own_api.url}, nodes=3, **DEFAULTS)
    own_api.routes["/a"] = (429, {"Retry-After": "600"}, b"slow down")
    for number, node in enumerate(nodes):
        assert call(node.proxy_port, f"/a?{number}").status >= 429
    assert len(own_api.requests) == 1
