"""A refusal reaches a caller that sends its whole upload before it reads."""

import socket
import threading
from contextlib import suppress

import pytest
from api import call

UPLOAD = bytes(20 << 20)


@pytest.fixture(params=["closes", "stays open"])
def refusing_origin(request, stack):
    """The URL of an origin that answers 401, and never reads the body."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    stack.callback(listener.shutdown, socket.SHUT_RDWR)

    def refuse():
        with suppress(OSError):
            while True:
                connection = stack.enter_context(listener.accept()[0])
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 7\r\n\r\nexpired")
                if request.param == "closes":
                    connection.close()

    threading.Thread(target=refuse, daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def test_refusal_of_the_origin_arrives(start, refusing_origin):
    [node] = start({"url": refusing_origin})
    responses = [call(node.proxy_port, "/file", "PUT", UPLOAD) for _ in range(30)]
    assert {(response.status, response.body) for response in responses} == {(401, b"expired")}


def test_refusal_of_the_proxy_arrives(start, own_api):
    [node] = start({"url": own_api.url}, proxy={"allow_writes": False})
    assert call(node.proxy_port, "/file", "PUT", UPLOAD).status == 405
    with socket.create_connection(("127.0.0.1", node.proxy_port), timeout=30) as caller:
        caller.sendall(b"PUT /file HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n")
        assert caller.recv(4096).startswith(b"HTTP/1.1 405")
