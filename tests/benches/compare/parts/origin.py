"""Origin calls, and the reads that wait, are stale or fail, through an outage and a restart of the cache.

Holdfast, nginx and Varnish get the same reads at the same time, and each has its own origin.
"""

import asyncio
import itertools
import random
import re
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial

from capacity.cluster import Node, Server
from capacity.report import BenchmarkError, progress

from ..report import Report
from ..servers import holdfast, proxies
from ..servers.process import restart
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
    starts_with_restart: bool = False


PHASES = [
    Phase("Cold", 15),
    Phase("Steady", 30),
    Phase("Outage", 15, is_origin_up=False),
    Phase("Restarted in the outage", 15, is_origin_up=False, starts_with_restart=True),
    Phase("Recovery", 15),
]


@dataclass
class Cache:
    """The instances of one cache, its origin's socket, and what happened in each phase."""

    name: str
    origin: socket.socket
    servers: Sequence[Server]
    ports: Sequence[int]
    phase: Phase = PHASES[0]
    counts: defaultdict[Phase, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))


def run(settings: Settings, report: Report) -> None:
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
    def listen() -> tuple[socket.socket, int]:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        return listener, listener.getsockname()[1]

    caches = []
    for build in settings.builds:
        origin, port = listen()
        config = {
            "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{port}/{{1}}"}}},
            "policies": [{"match": "key/*", "upstream": "origin", "ttl": f"{TTL_SECONDS}s"}],
        }
        nodes = stack.enter_context(holdfast.running(settings, build, config, nodes=INSTANCES)).servers
        caches.append(Cache(build.name, origin, nodes, [node.client_port for node in nodes]))
    for proxy in (proxies.nginx_cache, proxies.varnish) if settings.has_peers else ():
        origin, port = listen()
        started = [stack.enter_context(proxy(settings, port, TTL_SECONDS)) for _ in range(INSTANCES)]
        servers = [server for service in started for server in service.servers]
        caches.append(Cache(started[0].name, origin, servers, [service.port for service in started]))
    return caches


async def drive(caches: Sequence[Cache], stack: ExitStack) -> float:
    """Sends each read when it is due, even if earlier ones have not completed. Returns the share sent late."""
    origins = [await asyncio.start_server(partial(serve, cache), sock=cache.origin, backlog=1024) for cache in caches]
    rng, is_late = random.Random(0), []
    weights = list(itertools.accumulate(1 / rank for rank in range(1, KEYS + 1)))
    for phase in PHASES:
        if phase.starts_with_restart:
            await asyncio.to_thread(restart_all, caches, stack)
        progress(f"In front of an origin: {phase.name}")
        for cache in caches:
            cache.phase = phase
        started, reads = time.monotonic(), []
        for number in range(phase.seconds * READS_PER_SECOND):
            early = started + number / READS_PER_SECOND - time.monotonic()
            is_late.append(early < -LATE_SECONDS)
            if early > 0:
                await asyncio.sleep(early)
            [key], instance = rng.choices(range(KEYS), cum_weights=weights), rng.randrange(INSTANCES)
            reads += [asyncio.create_task(read(cache.ports[instance], key, cache.counts[phase])) for cache in caches]
        await asyncio.gather(*reads)
    for origin in origins:
        origin.close()
    return sum(is_late) / len(is_late)


def restart_all(caches: Sequence[Cache], stack: ExitStack) -> None:
    """Restarts all instances together, so that no cache ages while it waits for another."""
    restarted = iter(restart([server for cache in caches for server in cache.servers], stack))
    for cache in caches:
        cache.servers = list(itertools.islice(restarted, INSTANCES))
        for server, port in zip(cache.servers, cache.ports, strict=True):
            is_ready: Callable[[], bool] = partial(proxies.is_ready, port)
            server.wait_until_ready(server.is_writable if isinstance(server, Node) else is_ready)


async def serve(cache: Cache, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Acts as the origin. Its value is the time at which it responded."""
    # Connections are still open when the event loop ends and cancels their tasks.
    with closing(writer), suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            cache.counts[cache.phase]["calls"] += 1
            await asyncio.sleep(ORIGIN_SECONDS)
            status = b"200 OK" if cache.phase.is_origin_up else b"503 Service Unavailable"
            body = b"%.3f" % time.monotonic()
            writer.write(b"HTTP/1.1 %s\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body))
            await writer.drain()
            if b"HTTP/1.0\r\n" in head:
                return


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
