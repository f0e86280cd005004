"""The bytes that a cluster writes when the origin confirms a proxy's response with 304, by the size of the body."""

import base64
import email.utils
import os
import time
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from harness import holdfast
from harness.holdfast import Build, Node
from harness.origin import Origin
from harness.process import request
from harness.report import BenchmarkError
from harness.units import decimal

from ...comparison import Comparison, Target
from ...settings import HOLDFAST, Settings

SIZES = (1_000, 500_000)
URLS = 10
TTL_SECONDS = 2
PAUSE_SECONDS = 0.4
WARM_UP_SECONDS = 4
SECONDS = 15


@dataclass(frozen=True)
class Proxy:
    """A cluster whose origin has one body."""

    name: str
    body: str
    origin: Origin
    nodes: Sequence[Node]

    def counters(self) -> tuple[int, int, int]:
        return self.origin.calls, self.origin.not_modified, sum(node.io_bytes("write_bytes") for node in self.nodes)

    def bytes_per_304(self, before: Sequence[int]) -> float:
        calls, confirmed, written = (now - then for now, then in zip(self.counters(), before, strict=True))
        # A call can be in flight at either end.
        if confirmed < URLS or calls - confirmed > URLS:
            raise BenchmarkError(f"only {confirmed} of {calls} calls of {self.name} got a 304")
        if not written:
            raise BenchmarkError("the file system does not count written bytes; put --directory on a disk")
        return written / confirmed


def run(settings: Settings, report: Comparison) -> None:
    costs: dict[str, list[float]] = {}
    with ExitStack() as stack:
        proxies = [start(settings, stack, build, size) for build in settings.builds for size in SIZES]
        read(proxies, WARM_UP_SECONDS)
        before = [proxy.counters() for proxy in proxies]
        read(proxies, SECONDS)
        for proxy, counters in zip(proxies, before, strict=True):
            costs.setdefault(proxy.name, []).append(proxy.bytes_per_304(counters))
    ratios = {name: [large / small] for name, (small, large) in costs.items()}
    title = f"Bytes written per 304, for {decimal(SIZES[1])} against {decimal(SIZES[0])}"
    report.target(title, ratios.get(HOLDFAST, []), Target(1.5, is_upper=True), ratios.get(report.baseline, []))
    report.section(
        "Unchanged responses",
        f"Bytes that three nodes write to disk per 304, while {URLS} URLs with a TTL of {TTL_SECONDS} s are read "
        "through the proxy.\nEach 304 has a new request ID and the current `Date`.",
        ["Server", *(f"Body of {decimal(size)}" for size in SIZES)],
        [[name, *map(decimal, written)] for name, written in costs.items()],
    )


def start(settings: Settings, stack: ExitStack, build: Build, size: int) -> Proxy:
    def headers() -> bytes:
        return f"date: {email.utils.formatdate(usegmt=True)}\r\nx-request-id: {uuid.uuid4()}\r\n".encode()

    body = base64.b64encode(os.urandom(size))[:size]
    origin = stack.enter_context(Origin(lambda: body, headers=headers, etag=b'"1"').in_thread())
    config = {
        "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin.port}"}}},
        "proxies": {"api": {"upstream": "origin"}},
        "policy_defaults": {"ttl": f"{TTL_SECONDS}s"},
    }
    cluster = stack.enter_context(holdfast.running(settings.directory, build, config))
    return Proxy(build.name, body.decode(), origin, cluster.servers)


def read(proxies: Sequence[Proxy], seconds: int) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for proxy in proxies:
            for url in range(URLS):
                status, body = request(proxy.nodes[0].proxy_port, "GET", f"/{url}")
                if (status, body) != (200, proxy.body):
                    raise BenchmarkError(f"{proxy.name} did not serve the origin's body: {status} {body[:200]}")
        time.sleep(PAUSE_SECONDS)
