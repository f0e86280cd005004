"""An HTTP origin that counts its calls, and can be slow or down."""

import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress


class Origin(socketserver.ThreadingTCPServer):
    """Responds to every request with `body()` after the delay, with status 200 if `is_up` and otherwise 503."""

    daemon_threads = True
    request_queue_size = 1024

    def __init__(self, body: Callable[[], bytes | memoryview], delay_seconds: float) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.port: int = self.server_address[1]
        self.calls = 0
        self.is_up = True
        self._body, self._delay_seconds, self._lock = body, delay_seconds, threading.Lock()

    def respond(self) -> bytes:
        with self._lock:
            self.calls += 1
        if self._delay_seconds:
            time.sleep(self._delay_seconds)
        status, body = b"200 OK" if self.is_up else b"503 Service Unavailable", self._body()
        head = b"HTTP/1.1 %s\r\ncontent-type: application/octet-stream\r\ncontent-length: %d\r\n\r\n"
        return head % (status, len(body)) + body


@contextmanager
def serving(body: Callable[[], bytes | memoryview], delay_seconds: float = 0) -> Iterator[Origin]:
    with Origin(body, delay_seconds) as origin:
        threading.Thread(target=origin.serve_forever, daemon=True).start()
        try:
            yield origin
        finally:
            origin.shutdown()


# `http.server` would spend more CPU on parsing headers than a node spends on the fetch.
class _Handler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True
    server: Origin

    def handle(self) -> None:
        is_last = False
        with suppress(ConnectionError):
            for line in self.rfile:
                is_last |= line.endswith(b" HTTP/1.0\r\n")
                if line == b"\r\n":
                    self.wfile.write(self.server.respond())
                    if is_last:
                        return
