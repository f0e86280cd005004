"""Starts the caches of a row, each with its own origin, and checks that their requests did what the row claims."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from harness import holdfast
from harness.holdfast import Holdfast
from harness.process import Service
from harness.report import BenchmarkError

from ... import peers
from ...settings import MEMORY_BYTES, Settings
from ...waves.api import LARGE_BYTES
from ...waves.driver import HttpChannel, open_channels, send_wave
from ...waves.workloads import Exchange
from .rows import CALLERS, CALLS, POSTS, REFRESHES, CallRow, CountingOrigin, Kind

# nginx expires a response of one second at the end of the next whole second.
EXPIRY_SECONDS = 2.1


@dataclass
class Side:
    """A server that takes a row's requests at `port`."""

    row: CallRow
    service: Service
    port: int
    origin: CountingOrigin
    sent: int = 0

    def fill(self, requests: int) -> None:
        """Stores what a run of up to so many requests expects to find."""
        count = requests if self.row.kind in REFRESHES else self.row.resources
        exchanges = [self.row.exchange(number, is_fill=True) for number in range(count)]
        # A URL's first hit costs more: nginx, for one, opens its file.
        self._send(exchanges * (1 if self.row.kind in CALLS else 2))
        self.origin.counts.clear()

    def connect(self, stack: ExitStack, callers: int, waves: int) -> Callable[[], list[float]]:
        """Returns a function that sends a slice, checks the origin's calls, and returns the seconds of each wave."""
        channels = stack.enter_context(open_channels(HttpChannel, self.service, self.port, callers, None))
        # Without a cache, a refresh is a plain read.
        is_first_read = self._is_direct and self.row.kind in REFRESHES

        def send_slice() -> list[float]:
            numbers = range(self.sent, self.sent + callers * waves)
            exchanges = [self.row.exchange(number, is_fill=is_first_read) for number in numbers]
            durations = []
            for start in range(0, len(exchanges), callers):
                started = time.perf_counter()
                send_wave(channels, exchanges[start : start + callers])
                durations.append(time.perf_counter() - started)
            self.sent += len(exchanges)
            self._check_calls()
            return durations

        return send_slice

    def check_end(self) -> None:
        """Fails if the last response was not kept as the row claims, or if the leader changed."""
        last = self.row.exchange(self.sent - 1)
        if self.row.kind in (Kind.MISS, *REFRESHES):
            self._send([last])
        self._check_calls()
        if isinstance(self.service, Holdfast):
            if not self.service.leader.metric("is_leader"):
                raise BenchmarkError(f"the leader of {self.service.name} changed; run again on an idle machine")
            if self.row.proxy.get("fallback") == "all":
                self.origin.is_up = False
                self._send([last])

    @property
    def _is_direct(self) -> bool:
        return self.port == self.origin.port

    def _check_calls(self) -> None:
        expected = Counter({CALLS[self.row.kind]: self.sent} if self.row.kind in CALLS else {})
        if not self._is_direct and (counts := self.origin.counts.copy()) != expected:
            seen, wanted = (
                ", ".join(f"{count:,} x {call.value}" for call, count in calls.items()) or "no call"
                for calls in (counts, expected)
            )
            raise BenchmarkError(f"the origin of {self.service.name} got {seen} instead of {wanted}")

    def _send(self, exchanges: Sequence[Exchange]) -> None:
        with open_channels(HttpChannel, self.service, self.port, min(CALLERS, len(exchanges)), None) as channels:
            for start in range(0, len(exchanges), CALLERS):
                wave = exchanges[start : start + CALLERS]
                send_wave(channels[: len(wave)], wave)


def proxy_config(row: CallRow, origin: CountingOrigin, **upstream: object) -> dict[str, object]:
    return {
        "version": 2,
        "memory": {"max_bytes": f"{MEMORY_BYTES}B"},
        # A connection sends its first request only once all servers have theirs.
        "limits": {"handshake_timeout": "1min"},
        "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin.port}"}, **upstream}},
        "proxies": {"api": {"upstream": "origin", **row.proxy}},
    }


def start_builds(settings: Settings, row: CallRow, stack: ExitStack, round_trip_seconds: float = 0) -> dict[str, Side]:
    """Starts a cluster of each build. A follower takes the requests, if there is one."""
    sides = {}
    for build in settings.builds:
        origin = stack.enter_context(CountingOrigin().in_thread())
        config = proxy_config(row, origin)
        cluster = stack.enter_context(
            holdfast.running(settings.directory, build, config, nodes=row.nodes, round_trip_seconds=round_trip_seconds)
        )
        node = next((node for node in cluster.servers if node is not cluster.leader), cluster.leader)
        sides[build.name] = Side(row, cluster, node.proxy_port, origin)
    return sides


def start_peers(settings: Settings, row: CallRow, stack: ExitStack) -> dict[str, Side]:
    """Starts nginx and Varnish. Varnish cannot cache a POST without a third-party module."""
    if not settings.has_peers:
        return {}
    directives = ""
    if row.kind not in CALLS:
        directives += peers.NGINX_HITS + ("sendfile on;" if row.size >= LARGE_BYTES else "")
    if row.kind in POSTS:
        directives += peers.NGINX_POST_READS
    elif row.kind is Kind.PER_CALLER:
        directives += peers.NGINX_PER_CALLER
    origin = stack.enter_context(CountingOrigin().in_thread())
    nginx = stack.enter_context(peers.revalidating_nginx(settings, origin.port, directives))
    sides = {nginx.name: Side(row, nginx, nginx.port, origin)}
    if row.kind not in POSTS:
        origin = stack.enter_context(CountingOrigin().in_thread())
        varnish = stack.enter_context(peers.varnish(settings, origin.port, 0, vcl=peers.REVALIDATING_VCL))
        sides[varnish.name] = Side(row, varnish, varnish.port, origin)
    return sides


def start_origin(row: CallRow, stack: ExitStack) -> Side:
    """Starts an origin that is called without a cache."""
    origin = stack.enter_context(CountingOrigin().in_thread())
    return Side(row, Service("The origin", [], origin.port), origin.port, origin)


def fill(sides: Sequence[Side], requests: int) -> None:
    for side in sides:
        side.fill(requests)
    if sides[0].row.kind in REFRESHES:
        time.sleep(EXPIRY_SECONDS)
