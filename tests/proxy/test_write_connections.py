"""A write may take a connection that has just answered. It is still sent only once."""

import socket
import threading
import time
from contextlib import closing

import pytest
from api import Api, call

# The proxy reuses a connection that has been idle for 50 to 500 ms.
PAUSE_SECONDS = 0.1
IDLE_SECONDS = 0.7


class Origin(Api):
    """Records the connection of each request to `/a`, and gives it the `response`."""

    def __init__(self):
        self.current = threading.local()
        self.used = []
        self.response = lambda: (200, {}, b"done")
        super().__init__()
        self.routes["/a"] = self.respond

    def finish_request(self, connection, address):
        self.current.connection = connection
        super().finish_request(connection, address)

    def respond(self, _):
        self.used.append(self.current.connection)
        return self.response()


@pytest.fixture
def origin(stack):
    return stack.enter_context(closing(Origin()))


def write(node, body=b"x", pause=PAUSE_SECONDS):
    time.sleep(pause)
    return call(node.proxy_port, "/a", "POST", body).status


def test_write_reuses_only_a_connection_that_has_just_answered(start, origin):
    [node] = start({"url": origin.url})
    assert [write(node) for _ in range(8)] == [200] * 8
    earlier = set(origin.used)
    # A busy machine may let a connection become idle.
    assert len(earlier) <= 4
    assert write(node, pause=IDLE_SECONDS) == 200
    assert origin.used[-1] not in earlier


def test_write_on_a_reused_connection_is_not_repeated(start, origin):
    [node] = start({"url": origin.url})
    origin.response = lambda: None if origin.used.count(origin.used[-1]) > 1 else (200, {}, b"done")
    bodies = [b"%d" % number for number in range(8)]
    statuses = [write(node, body) for body in bodies]
    assert [request.body for request in origin.requests] == bodies
    assert statuses == [502 if used in origin.used[:index] else 200 for index, used in enumerate(origin.used)]
    assert 502 in statuses


def test_writes_succeed_if_the_origin_closes_without_notice(start, origin):
    def close_after_response():
        connection = origin.current.connection
        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone")
        connection.shutdown(socket.SHUT_RDWR)

    [node] = start({"url": origin.url})
    origin.response = close_after_response
    assert {write(node, pause=pause) for pause in [0] * 30 + [PAUSE_SECONDS] * 3} == {200}
    assert len(origin.requests) == 33


def test_write_avoids_the_connection_of_a_server_error(start, origin):
    [node] = start({"url": origin.url})
    statuses = iter([200, 500, 200] * 5)
    origin.response = lambda: (next(statuses), {}, b"done")
    assert [write(node) for _ in range(15)] == [200, 500, 200] * 5
    assert all(origin.used[failed] not in origin.used[failed + 1 :] for failed in range(1, 15, 3))
