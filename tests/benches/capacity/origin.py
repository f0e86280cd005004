"""An HTTP origin that answers every GET with a random value, and counts the calls."""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from .load import Tally, value


@contextmanager
def origin(value_bytes: int, calls: Tally) -> Iterator[int]:
    """Yields the origin's port."""
    head = b"HTTP/1.1 200 OK\r\ncontent-type: application/octet-stream\r\ncontent-length: %d\r\n\r\n" % value_bytes

    # `http.server` would spend more CPU on parsing headers than a node spends on the fetch.
    class Handler(socketserver.StreamRequestHandler):
        disable_nagle_algorithm = True

        def handle(self) -> None:
            with suppress(ConnectionError):
                for line in self.rfile:
                    if line == b"\r\n":
                        calls.record(None)
                        self.wfile.write(head + value(value_bytes))

    class Listener(socketserver.ThreadingTCPServer):
        daemon_threads = True
        request_queue_size = 128

    with Listener(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield listener.server_address[1]
        finally:
            listener.shutdown()
