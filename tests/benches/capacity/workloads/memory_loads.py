"""Peak RSS and failed requests of a small, full node under loads that take memory outside its value tier."""

import argparse
import http.client
import json
import resource
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial

from harness.holdfast import Node, cluster
from harness.process import request
from harness.report import BenchmarkError, Result, describe_errors
from harness.resp import TIMEOUT_SECONDS, Command, Connection, Failure
from harness.units import MIB, AddOption, mib, size

from ..load import Tally, fill, key, value

TARGET = "below the limit; no failure"
CONNECTION_ATTEMPTS = 10_000
FILL_VALUE_BYTES = 500_000
# The preface, followed by an empty SETTINGS frame.
HTTP2_HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
HTTP1_HELLO = b"GET /v1/kv/absent HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"


def add_options(add: AddOption) -> None:
    add("--loads-limit", type=size, default="256MiB", metavar="SIZE", help="memory.limit")
    add("--loads", nargs="+", choices=LOADS, default=list(LOADS), metavar="NAME", help=f"any of {', '.join(LOADS)}")


def run(options: argparse.Namespace) -> Iterator[Result]:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for name in options.loads:
        description, load = LOADS[name]
        title = f"Peak RSS, limit {mib(options.loads_limit)}, {description}"
        try:
            yield measure(options, title, load)
        except BenchmarkError as error:
            yield Result(title, "failed", TARGET, False, str(error))


def measure(options: argparse.Namespace, title: str, load: Callable[[Node, Tally], None]) -> Result:
    limit, tally = options.loads_limit, Tally()
    with cluster(options.holdfastd, options.directory, {"memory": {"limit": f"{limit}B"}}) as [node]:
        tier = node.metric("memory_budget_bytes", 'budget="values"')
        fill(node, range(int(2 * tier / FILL_VALUE_BYTES)), FILL_VALUE_BYTES)
        before = node.memory_bytes("VmHWM")
        load(node, tally)
        peak = node.memory_bytes("VmHWM")
    failed = tally.failures()
    measured = f"{mib(peak)}; {failed:,} of {failed + tally.successes:,} requests failed"
    detail = f"Peak {mib(before)} before the load; failed: {describe_errors(tally.errors)}"
    return Result(title, measured, TARGET, peak < limit and tally.successes > 0 and failed == 0, detail)


def pipelines(node: Node, tally: Tally, clients: int, commands: Sequence[Command]) -> None:
    """Sends the same pipeline on several connections at once."""

    def send(_: int) -> None:
        with Connection(node.resp_port) as connection:
            for reply in connection.pipeline(commands):
                tally.record(reply.message if isinstance(reply, Failure) else None)

    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(send, range(clients)))


def connect(stack: ExitStack, port: int, hello: bytes) -> None:
    """Opens a connection that lasts as long as `stack`, unless the node closes it."""
    with suppress(ConnectionError):
        stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)).sendall(hello)


def idle_connections(hello: bytes, node: Node, tally: Tally, *, is_resp: bool = False) -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < CONNECTION_ATTEMPTS + 100:
        raise BenchmarkError(f"the open file limit is too low for {CONNECTION_ATTEMPTS:,} connections; raise it")
    with ExitStack() as stack:
        for _ in range(CONNECTION_ATTEMPTS):
            connect(stack, node.resp_port if is_resp else node.client_port, hello)
        # The node accepts and answers the last ones meanwhile.
        time.sleep(1)
        status, _ = request(node.admin_port, "GET", "/readyz/write")
        tally.record(None if status == 200 else f"the admin port answered {status}")


def paused_uploads(node: Node, tally: Tally) -> None:
    start = b"*5\r\n$3\r\nSET\r\n$4\r\nslow\r\n$1000000\r\n" + bytes(20_000)
    with ExitStack() as stack:
        for _ in range(20):
            connect(stack, node.resp_port, start)
        pipelines(node, tally, 20, [(b"SET", b"other", value(100_000), b"EX", b"60")] * 10)


def getex(node: Node, tally: Tally) -> None:
    pipelines(node, tally, 30, [(b"GETEX", key(index), b"EX", b"600") for index in range(32)])


def keys(node: Node, tally: Tally) -> None:
    fill(node, range(10_000, 100_000), 100)
    pipelines(node, tally, 40, [(b"KEYS", b"*")])


def setrange(node: Node, tally: Tally) -> None:
    pipelines(node, tally, 1, [(b"SETRANGE", b"range/%d" % index, b"%d" % (MIB - 1), b"x") for index in range(300)])


def multi(clients: int, sets: int, value_bytes: int, node: Node, tally: Tally) -> None:
    commands = [(b"SET", b"multi/%d" % index, value(value_bytes)) for index in range(sets)]
    pipelines(node, tally, clients, [(b"MULTI",), *commands, (b"EXEC",)] * 2)


def rest_batches(node: Node, tally: Tally) -> None:
    names = [f"control/{index}" for index in range(8)]
    pipelines(node, tally, 1, [(b"SET", name.encode(), b"\x01" * 1_000_000) for name in names])

    def read(_: int) -> None:
        with closing(http.client.HTTPConnection("127.0.0.1", node.client_port, timeout=TIMEOUT_SECONDS)) as connection:
            try:
                connection.request("POST", "/v1/batch", json.dumps({"keys": names}))
                response = connection.getresponse()
                is_whole = response.status == 200 and len(response.read()) > 48_000_000
                tally.record(None if is_whole else f"status {response.status}, or values are missing")
            except (OSError, http.client.HTTPException) as error:
                tally.record(type(error).__name__)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(read, range(4)))


LOADS: dict[str, tuple[str, Callable[[Node, Tally], None]]] = {
    "resp": ("10,000 RESP connection attempts", partial(idle_connections, b"PING\r\n", is_resp=True)),
    "http1": ("10,000 HTTP/1 connection attempts", partial(idle_connections, HTTP1_HELLO)),
    "http2": ("10,000 HTTP/2 connection attempts", partial(idle_connections, HTTP2_HELLO)),
    "paused": ("SETs of 100 KB beside 20 paused uploads", paused_uploads),
    "getex": ("30 pipelines of 32 GETEX of 500 KB", getex),
    "keys": ("40 KEYS over 90,000 keys", keys),
    "setrange": ("300 pipelined SETRANGE that each create 1 MiB", setrange),
    "multi-small": ("20 clients with MULTI blocks of 1,000 SETs of 200 B", partial(multi, 20, 1000, 200)),
    "multi-large": ("100 clients with MULTI blocks of one SET of 200 KB", partial(multi, 100, 1, 200_000)),
    "rest": ("4 REST batches of 8 MB of control characters", rest_batches),
}
