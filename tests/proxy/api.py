"""A scripted HTTP origin, and a client that sends requests as they are written."""

import http.client
import http.server
import json
import re
import signal
import socket
import threading
import time
from collections import Counter, namedtuple
from contextlib import closing, suppress

Request = namedtuple("Request", "method target headers body")
Response = namedtuple("Response", "status headers body")
FRESH = {"Cache-Control": "max-age=600"}
# Longer than `call` waits, so a request that waits for such a timeout fails its test.
NEVER = "50s"
SERVICE_KEY = "Bearer service-key"
# Every default, in place of the long timeouts and the disabled breaker of conftest.py.
DEFAULTS = {"upstream": {"breaker": None, "fetch_timeout": None}, "policy_defaults": {"hard_timeout": None}}


class Api(http.server.ThreadingHTTPServer):
    """`routes` maps a path to (status, headers, body), or to a function of the request that returns that.

    A body that is not bytes is sent in chunks. `None` as a response or a chunk closes the connection.
    """

    request_queue_size = 128

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.routes, self.requests, self.connections = {}, [], []
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def seen(self, path):
        return [request for request in self.requests if request.target.partition("?")[0] == path]

    def close(self):
        self.shutdown()
        self.server_close()
        for connection in self.connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        self.server.connections.append(self.connection)
        with suppress(OSError):
            super().handle()

    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Request(self.command, self.requestline.split()[1], self.headers, body)
        self.server.requests.append(request)
        route = self.server.routes.get(request.target.partition("?")[0], (404, {}, b"no such route"))
        self.close_connection = True
        if (response := route(request) if callable(route) else route) is None:
            return
        status, headers, body = response
        self.send_response_only(status)
        is_whole = isinstance(body, bytes)
        framing = {"Content-Length": len(body)} if is_whole else {"Transfer-Encoding": "chunked"}
        for name, value in ({"Content-Type": "application/json"} | framing | headers).items():
            self.send_header(name, value)
        self.end_headers()
        if is_whole:
            self.wfile.write(b"" if self.command == "HEAD" else body)
        else:
            for chunk in body:
                if chunk is None:
                    return
                self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
            self.wfile.write(b"0\r\n\r\n")
        self.close_connection = False

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = do_OPTIONS = do_TRACE = respond
    do_PROPFIND = do_REPORT = do_SEARCH = do_QUERY = respond


def call(port, target, method="GET", body=None, **headers):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request(method, target, body, {name.replace("_", "-"): value for name, value in headers.items()})
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())


def until(holds):
    deadline = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < deadline, "the state was not reached"
        time.sleep(0.05)


def reload(node, **settings):
    """Changes settings of the node's proxy. `None` removes one."""
    path, new = (node.data_dir.with_suffix(suffix) for suffix in (".yaml", ".new"))
    before = node.metric("config_reloads_total")
    config = json.loads(path.read_text())
    config["proxies"]["api"] |= settings
    new.write_text(json.dumps(config))
    new.replace(path)
    node.process.send_signal(signal.SIGHUP)
    until(lambda: node.metric("config_reloads_total") > before)
    assert node.metric("config_reload_failed") == 0


def stored(port, target, **headers):
    """Reads a URL, and waits until the node has it: a slow commit hands the response over before it is stored."""
    response = call(port, target, **headers)
    until(lambda: call(port, target, Cache_Control="only-if-cached", **headers).status == response.status)
    return response


def timeless_head(response):
    """Returns the sorted header fields, without the numbers that depend on the time."""
    timed = {"age", "date", "cache-status"}
    fields = ((name.lower(), value) for name, value in response.headers.items())
    return sorted((name, re.sub(r"\d+", "0", value) if name in timed else value) for name, value in fields)


def read_counters(node):
    """Returns the counters of requests, of proxies and of upstreams, by series."""
    page = call(node.admin_port, "/metrics").body.decode()
    series = re.findall(r"(?m)^holdfast_((?:requests|proxy_\w+|upstream_\w+)_total(?:\{.*\})?) (\S+)$", page)
    return Counter({name: float(value) for name, value in series})
