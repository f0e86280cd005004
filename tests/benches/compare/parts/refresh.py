"""Revalidations per second of one node that has more keys due than it can refresh from an HTTP origin."""

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from harness import holdfast
from harness.holdfast import Holdfast
from harness.report import BenchmarkError

from .. import loads, peers
from ..comparison import Comparison, Target
from ..rounds import Load, Sample, alternate
from ..settings import RELEASE, Settings

KEYS = 20_000
TTL_MS = 200
WARM_UP_SECONDS_MAX = 60
RESUME_SECONDS = 0.5
TARGET = Target(2.0)


def run(settings: Settings, report: Comparison) -> None:
    sides: dict[str, Load] = {}
    with ExitStack() as stack:
        origin = stack.enter_context(peers.nginx_origin(settings))
        for build in [*settings.builds, *([settings.release] if settings.release else [])]:
            cluster = stack.enter_context(holdfast.running(settings.directory, build, config(origin.port), nodes=1))
            with turn(cluster):
                warm_up(cluster)
            sides[build.name] = partial(revalidations, cluster, settings.seconds)
        results = alternate("Revalidations", sides, settings.rounds)
    report.compare("Revalidations", results, RELEASE, TARGET)
    if not settings.release and settings.has_peers:
        report.target("Revalidations, against an earlier release (needs `--release`)", [], TARGET)
    introduction = f"One node refreshes {KEYS:,} keys with a TTL of {TTL_MS} ms from nginx, which responds with 304."
    report.loads_section("Revalidations", introduction)


def config(origin_port: int) -> dict[str, object]:
    # The long timeout keeps calls from failing while the node waits for its turn.
    upstream = {"max_concurrent": 256, "max_backlog": 100_000, "fetch_timeout": "5min"}
    policy = {"ttl": f"{TTL_MS}ms", "min_refresh_interval": "100ms", "stale_while_revalidate": "1d"}
    return {
        "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin_port}/{{1}}"}, **upstream}},
        "policies": [{"match": "key/*", "upstream": "origin", "refresh": "always", **policy}],
    }


@contextmanager
def turn(cluster: Holdfast) -> Iterator[None]:
    """Lets the node run, and then suspends it, because it would otherwise take the CPU from the next build."""
    cluster.leader.process.send_signal(signal.SIGCONT)
    try:
        yield
    finally:
        cluster.leader.process.send_signal(signal.SIGSTOP)


def warm_up(cluster: Holdfast) -> None:
    """Stores the keys, and waits until the first refresh has given most of them an ETag."""
    # This workload writes every key before it reads.
    loads.library(cluster, "get", prefix="key/", keys=KEYS, seconds=1)
    deadline = time.monotonic() + WARM_UP_SECONDS_MAX
    while cluster.leader.metric("commits_total", 'outcome="revalidated"') < KEYS:
        if time.monotonic() > deadline:
            raise BenchmarkError(f"{cluster.name} had not revalidated {KEYS:,} keys after {WARM_UP_SECONDS_MAX} s")
        time.sleep(0.2)


def revalidations(cluster: Holdfast, seconds: int) -> Sample:
    def counters() -> tuple[float, float, float]:
        return cluster.leader.metric("commits_total", 'outcome="revalidated"'), time.monotonic(), cluster.cpu_seconds()

    with turn(cluster):
        time.sleep(RESUME_SECONDS)
        before = counters()
        time.sleep(seconds)
        count, elapsed, cpu = (now - then for now, then in zip(counters(), before, strict=True))
    if not count:
        raise BenchmarkError(f"nothing was revalidated in {seconds} s")
    return Sample(count / elapsed, elapsed, cpu_us=cpu * 1e6 / count)
