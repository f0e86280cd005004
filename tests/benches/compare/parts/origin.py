"""Origin calls, and the reads that wait, are stale or fail, through an outage and a restart of the cache.

Holdfast, nginx and Varnish get the same reads at the same time, and each has its own origin.
"""

import asyncio
import itertools
import random
import re
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial

from harness import holdfast
from harness.holdfast import Node
from harness.origin import Origin
from harness.process import Server, restart
from harness.report import BenchmarkError, progress

from .. import peers
from ..comparison import Comparison
from ..settings import Settings

INSTANCES = 3
READS_PER_SECOND = 200
KEYS = 500
TTL_SECONDS = 5
ORIGIN_SECONDS = 0.2
WAITED_SECONDS = 0.15
READ_SECONDS_MAX = 6
LATE_SECONDS = 0.05


@dataclass(frozen=True)
class Phase:
    name: str
    seconds: int
    is_origin_up: bool = True
    ends_with_restart: bool = False


PHASES = [
    Phase("Cold", 15),
    Phase("Steady", 30),
    Phase("Outage", 15, is_origin_up=False, ends_with_restart=True),
    Phase("Restarted in the outage", 15, is_origin_up=False),
    Phase("Recovery", 15),
]


@dataclass
class Cache:
    """The instances of one cache, its origin, and what happened in each phase."""

    name: str
    origin: Origin
    servers: Sequence[Server]
    ports: Sequence[int]
    counts: defaultdict[Phase, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))


def run(settings: Settings, report: Comparison) -> None:
    with ExitStack() as stack:
        caches = start(settings, stack)
        late = asyncio.run(drive(caches, stack))
    rows = []
    for phase, cache in itertools.product(PHASES, caches):
        counts = cache.counts[phase]
        shares = (f"{counts[outcome] / counts['reads']:.1%}" for outcome in ("waited", "stale", "failed"))
        rows.append([f"{phase.name}, {phase.seconds} s", cache.name, f"{counts['calls']:,}", *shares])
    report.section(
        "In front of an origin",
        f"Each of {READS_PER_SECOND} reads per second goes to one of {INSTANCES} instances at random. There are {KEYS} "
        f"keys, with Zipf exponent 1\nand a TTL of {TTL_SECONDS} s. The origin takes {ORIGIN_SECONDS * 1000:.0f} ms, "
        f"and responds with 503 in the outage. A read waited if it took over\n{WAITED_SECONDS * 1000:.0f} ms, and is "
        f"stale if its value is older than the TTL.\nThe generator sent {late:.1%} of the reads more than "
        f"{LATE_SECONDS * 1000:.0f} ms late; a large share means that the machine was overloaded.",
        ["Phase", "Cache", "Origin calls", "Waited", "Stale", "Failed"],
        rows,
    )
    for cache in caches:
        steady = cache.counts[PHASES[1]]
        if steady["failed"] > steady["reads"] / 2:
            raise BenchmarkError(f"most reads of {cache.name} failed while its origin was up")


def start(settings: Settings, stack: ExitStack) -> list[Cache]:
    def new_origin() -> Origin:
        # A value is the time at which the origin responded.
        return Origin(lambda: b"%.3f" % time.monotonic(), ORIGIN_SECONDS)

    caches = []
    for build in settings.builds:
        origin = new_origin()
        # A baseline from before the proxy serves the same paths through REST.
        is_proxy = build.has_proxies()
        config: dict[str, object] = {
            "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin.port}/{'' if is_proxy else '{1}'}"}}},
            "policies": [{"match": "key/*", "upstream": "origin", "ttl": f"{TTL_SECONDS}s"}],
        }
        if is_proxy:
            config["proxies"] = {"key": {"upstream": "origin"}}
        nodes = stack.enter_context(holdfast.running(settings.directory, build, config, nodes=INSTANCES)).servers
        ports = [node.proxy_port if is_proxy else node.client_port for node in nodes]
        caches.append(Cache(build.name, origin, nodes, ports))
    for proxy in (peers.nginx_cache, peers.varnish) if settings.has_peers else ():
        origin = new_origin()
        started = [stack.enter_context(proxy(settings, origin.port, TTL_SECONDS)) for _ in range(INSTANCES)]
        servers = [server for service in started for server in service.servers]
        caches.append(Cache(started[0].name, origin, servers, [service.port for service in started]))
    return caches


async def drive(caches: Sequence[Cache], stack: ExitStack) -> float:
    """Sends each read when it is due, even if earlier ones have not completed. Returns the share sent late."""
    origins = [await cache.origin.start() for cache in caches]
    rng, is_late = random.Random(0), []
    weights = list(itertools.accumulate(1 / rank for rank in range(1, KEYS + 1)))
    for phase in PHASES:
        progress(f"In front of an origin: {phase.name}")
        for cache in caches:
            cache.origin.is_up = phase.is_origin_up
        started, reads = time.monotonic(), []
        for number in range(phase.seconds * READS_PER_SECOND):
            early = started + number / READS_PER_SECOND - time.monotonic()
            is_late.append(early < -LATE_SECONDS)
            if early > 0:
                await asyncio.sleep(early)
            [key], instance = rng.choices(range(KEYS), cum_weights=weights), rng.randrange(INSTANCES)
            reads += [asyncio.create_task(read(cache.ports[instance], key, cache.counts[phase])) for cache in caches]
        await asyncio.gather(*reads)
        if phase.ends_with_restart:
            await asyncio.to_thread(restart_all, caches, stack)
        for cache in caches:
            cache.counts[phase]["calls"], cache.origin.calls = cache.origin.calls, 0
    for origin in origins:
        origin.close()
    return sum(is_late) / len(is_late)


def restart_all(caches: Sequence[Cache], stack: ExitStack) -> None:
    """Restarts all instances together, so that no cache ages while it waits for another."""
    restarted = iter(restart([server for cache in caches for server in cache.servers], stack))
    for cache in caches:
        cache.servers = list(itertools.islice(restarted, INSTANCES))
        for server, port in zip(cache.servers, cache.ports, strict=True):
            is_ready: Callable[[], bool] = partial(peers.is_ready, port)
            server.wait_until_ready(server.is_writable if isinstance(server, Node) else is_ready)


async def read(port: int, key: int, counts: Counter[str]) -> None:
    started = time.monotonic()
    try:
        created = await asyncio.wait_for(get(port, key), READ_SECONDS_MAX)
        counts["stale"] += started - created > TTL_SECONDS
    except (OSError, ValueError, asyncio.IncompleteReadError, asyncio.TimeoutError):
        counts["failed"] += 1
    counts["waited"] += time.monotonic() - started > WAITED_SECONDS
    counts["reads"] += 1


async def get(port: int, key: int) -> float:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(b"GET /v1/kv/key/%d HTTP/1.1\r\nhost: cache\r\nconnection: close\r\n\r\n" % key)
        head = await reader.readuntil(b"\r\n\r\n")
        # Do not wait for the end of the connection, which nginx keeps open during a background update.
        length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
        if not head.startswith(b"HTTP/1.1 200") or not length:
            raise ValueError("the response has no value")
        return float(await reader.readexactly(int(length[1])))
