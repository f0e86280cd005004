"""Only the configuration and the origin's `Retry-After` keep a miss or a write from the origin."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from api import DEFAULTS, FRESH, call, until

OK = (200, FRESH, b"{}")
THROTTLED = (429, {"Retry-After": "60"}, b"slow down")


class Gauge:
    """A route that takes some time, and records the most calls that it has had at once."""

    def __init__(self, seconds):
        self.seconds, self.open, self.peak, self.lock = seconds, 0, 0, threading.Lock()

    def __call__(self, _):
        with self.lock:
            self.open += 1
            self.peak = max(self.peak, self.open)
        time.sleep(self.seconds)
        with self.lock:
            self.open -= 1
        return OK


def test_retry_reaches_the_origin(start, own_api):
    [node] = start({"url": own_api.url}, **DEFAULTS)
    responses = iter([(502, {}, b"once"), OK])
    own_api.routes["/a"] = lambda _: next(responses)
    assert [call(node.proxy_port, "/a").status for _ in range(2)] == [502, 200]


def test_first_requests_after_an_outage_succeed(start, own_api):
    [node] = start({"url": own_api.url}, **DEFAULTS)
    own_api.routes["/a"] = (500, {}, b"down")
    assert {call(node.proxy_port, f"/a?{number}").body for number in range(60)} == {b"down"}
    own_api.routes["/a"] = OK
    assert [call(node.proxy_port, "/a?0", method).status for method in ("PUT", "GET")] == [200, 200]
    assert len(own_api.requests) == 62


def test_explicit_error_ttl_holds_a_miss_back(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults={"error_ttl": "1min"})
    own_api.routes["/a"] = (502, {}, b"down")
    assert {call(node.proxy_port, "/a").status for _ in range(10)} == {502}
    assert len(own_api.requests) < 5


def test_retry_after_holds_its_endpoint_until_a_second_is_throttled(start, own_api):
    [node] = start({"url": own_api.url}, **DEFAULTS)
    own_api.routes |= {"/search/1": THROTTLED, "/export": THROTTLED, "/search/2": OK, "/users": OK}
    assert call(node.proxy_port, "/search/1?q=a").status == 429
    assert call(node.proxy_port, "/search/2?q=b").status in (429, 503)
    assert [call(node.proxy_port, "/users?1", method).status for method in ("GET", "PUT")] == [200, 200]
    assert call(node.proxy_port, "/export").status == 429
    assert call(node.proxy_port, "/users?2").status == 503
    assert len(own_api.requests) == 4


def test_default_limit_lets_slow_misses_run_at_once(start, own_api, stack):
    [node] = start({"url": own_api.url}, **DEFAULTS)
    released = threading.Event()
    pool = stack.enter_context(ThreadPoolExecutor(100))
    stack.callback(released.set)
    own_api.routes["/a"] = lambda _: released.wait() and OK
    reads = [pool.submit(call, node.proxy_port, f"/a?{number}") for number in range(100)]
    until(lambda: len(own_api.requests) == 100)
    released.set()
    assert {read.result().status for read in reads} == {200}
    assert len(own_api.requests) == 100


def test_default_limit_queues_quick_misses(start, own_api):
    [node] = start({"url": own_api.url}, **DEFAULTS)
    own_api.routes["/a"] = gauge = Gauge(0.2)
    with ThreadPoolExecutor(120) as pool:
        assert set(pool.map(lambda number: call(node.proxy_port, f"/a?{number}").status, range(120))) == {200}
    assert gauge.peak <= 50


def test_configured_limit_covers_all_nodes_and_open_streams_do_not_use_it_up(start, own_api, stack, hang):
    nodes = start({"url": own_api.url}, upstream={"max_concurrent": 2}, nodes=3)

    def events():
        yield b"data: 1\n\n"
        yield hang(None)

    own_api.routes["/events"] = lambda _: (200, {"Content-Type": "text/event-stream"}, events())
    streams = ThreadPoolExecutor(3)
    stack.callback(streams.shutdown, wait=False)
    for number, node in enumerate(nodes):
        streams.submit(call, node.proxy_port, f"/events?{number}")
    until(lambda: len(own_api.requests) == 3)

    def send(number):
        return call(nodes[number % 3].proxy_port, f"/a?{number}", ("GET", "PUT")[number % 2]).status

    own_api.routes["/a"] = gauge = Gauge(0.1)
    with ThreadPoolExecutor(24) as pool:
        assert set(pool.map(send, range(24))) == {200}
    assert gauge.peak == 2


def test_writes_to_one_url_get_the_whole_configured_limit(start, own_api):
    nodes = start({"url": own_api.url}, upstream={"max_concurrent": 6}, nodes=3, shards=3)
    own_api.routes["/a"] = gauge = Gauge(0.2)
    with ThreadPoolExecutor(30) as pool:
        assert set(pool.map(lambda _: call(nodes[0].proxy_port, "/a", "PUT").status, range(60))) == {200}
    assert 2 < gauge.peak <= 6
