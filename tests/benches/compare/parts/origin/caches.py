"""Starts the caches, each with an origin whose values are the times of its responses."""

import itertools
import random
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

from harness import holdfast
from harness.holdfast import Build, Node
from harness.origin import Origin
from harness.process import Server, Service, restart

from ... import peers
from ...settings import HOLDFAST, Settings

INSTANCES = 3
BY_RATE = "by_rate"
REFRESH_MODES = (BY_RATE, "on_access")
# The cache that the targets apply to, and their reference.
UNDER_TEST = f"{HOLDFAST}, `{BY_RATE}`"
THREE_NGINX = "Three nginx"
API_VALUE_BYTES = 1_000
# Without a lifetime, a date or a validator, so that the TTL decides and each call gets a new value.
API_HEADERS = (
    b"Server: gunicorn\r\nContent-Type: application/json\r\nX-Request-Id: %s\r\nX-RateLimit-Limit: 5000\r\n"
    b"X-Content-Type-Options: nosniff\r\nStrict-Transport-Security: max-age=31536000\r\n"
    b"Access-Control-Allow-Origin: *\r\n"
)


@dataclass
class Cache:
    name: str
    origin: Origin
    ttl_seconds: float
    servers: Sequence[Server]
    ports: Sequence[int]
    is_api: bool = False


@dataclass(frozen=True)
class Testbed:
    """Starts caches that run until `stack` closes. `upstream` and `policy` are added to Holdfast's configuration."""

    settings: Settings
    stack: ExitStack
    ttl_seconds: float
    latency_seconds: float
    upstream: Mapping[str, object] = field(default_factory=dict)
    policy: Mapping[str, object] = field(default_factory=dict)
    # Whether requests and responses have an API's headers and size, which CPU time depends on.
    is_api: bool = False

    def holdfast(self, build: Build, refresh: str, *, is_proxy: bool = True) -> Cache:
        """Starts a cluster that is read through its proxy, or by the same paths through REST."""
        origin = self._origin()
        url = f"http://127.0.0.1:{origin.port}/{'' if is_proxy else '{1}'}"
        policy = {"ttl": f"{self.ttl_seconds * 1000:.0f}ms", **self.policy}
        if refresh != BY_RATE:
            policy["refresh"] = refresh
        config: dict[str, object] = {
            # Only a baseline of 0.1.4 needs it.
            "version": 2,
            "upstreams": {"origin": {"http": {"url": url}, **self.upstream}},
            "policies": [{"match": "key/*", "upstream": "origin", **policy}],
        }
        if is_proxy:
            config["proxies"] = {"key": {"upstream": "origin", "allow_writes": True}}
        nodes = self.stack.enter_context(
            holdfast.running(self.settings.directory, build, config, nodes=INSTANCES)
        ).servers
        ports = [node.proxy_port if is_proxy else node.client_port for node in nodes]
        return Cache(f"{build.name}, `{refresh}`", origin, self.ttl_seconds, nodes, ports, self.is_api)

    def nginx(self, keys: int, *, rounds_expiry: bool = False) -> list[Cache]:
        """Starts three nginx, and one alone.

        nginx expires a value at the next whole second, on average half a second late. With `rounds_expiry`, the
        origin makes that the nearest second.
        """

        def expiry() -> bytes:
            # The last second in which the value is valid.
            return b"x-accel-expires: @%d\r\n" % (round(time.time() + self.ttl_seconds) - 1)

        caches = []
        for name, instances in ((THREE_NGINX, INSTANCES), ("One nginx", 1)):
            origin = self._origin(expiry if rounds_expiry else bytes)
            start = partial(peers.nginx_cache, self.settings, origin.port, round(self.ttl_seconds), keys=keys)
            caches.append(self._peer(name, origin, [self.stack.enter_context(start()) for _ in range(instances)]))
        return caches

    def varnish(self) -> Cache:
        origin = self._origin()
        start = partial(peers.varnish, self.settings, origin.port, round(self.ttl_seconds))
        return self._peer("Three Varnish", origin, [self.stack.enter_context(start()) for _ in range(INSTANCES)])

    def _origin(self, headers: Callable[[], bytes] = bytes) -> Origin:
        def api_headers() -> bytes:
            return headers() + API_HEADERS % str(uuid.uuid4()).encode()

        if self.is_api:
            return Origin(_long_value, self.latency_seconds, headers=api_headers)
        return Origin(new_value, self.latency_seconds, headers=headers)

    def _peer(self, name: str, origin: Origin, services: Sequence[Service]) -> Cache:
        servers = [server for service in services for server in service.servers]
        return Cache(name, origin, self.ttl_seconds, servers, [service.port for service in services], self.is_api)


def new_value() -> bytes:
    return b"%.6f" % time.monotonic()


def _long_value() -> bytes:
    """Returns `new_value` with random digits after it."""
    return (b"%s%d" % (new_value(), random.getrandbits(4 * API_VALUE_BYTES)))[:API_VALUE_BYTES]


def restart_all(caches: Sequence[Cache], stack: ExitStack) -> None:
    """Restarts all instances together, so that no cache ages while it waits for another."""
    restarted = iter(restart([server for cache in caches for server in cache.servers], stack))
    for cache in caches:
        cache.servers = list(itertools.islice(restarted, len(cache.servers)))
        for server, port in zip(cache.servers, cache.ports, strict=True):
            is_ready: Callable[[], bool] = partial(peers.is_ready, port)
            server.wait_until_ready(server.is_writable if isinstance(server, Node) else is_ready)
