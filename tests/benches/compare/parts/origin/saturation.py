"""Stale reads when the upstream's rate limit covers only a small share of the refreshes."""

import time
from contextlib import ExitStack

from harness.holdfast import Node
from harness.report import BenchmarkError
from harness.resp import Connection

from ...comparison import Comparison, Target
from ...settings import Settings
from . import driver
from .caches import REFRESH_MODES, Cache, Testbed, new_value
from .driver import Phase, Zipf

KEYS = 100_000
READS_PER_SECOND = 400
CALLS_PER_SECOND = 50
TTL_SECONDS = 10
WARM_UP_SECONDS = 30
SECONDS = 90
PRELOAD_PIPELINE = 1_000


def run(settings: Settings, report: Comparison) -> None:
    zipf = Zipf(KEYS, READS_PER_SECOND)
    phases = _, saturated = [Phase("Warm-up", zipf.reads(WARM_UP_SECONDS)), Phase("Saturated", zipf.reads(SECONDS))]
    with ExitStack() as stack:
        testbed = Testbed(settings, stack, TTL_SECONDS, 0, {"rate_limit": f"{CALLS_PER_SECOND}/s"})
        # A client can write a plain value, but not a proxy's response.
        caches = [
            testbed.holdfast(build, mode, is_proxy=False) for build in settings.builds for mode in REFRESH_MODES
        ]
        for cache in caches:
            preload(cache)
        time.sleep(TTL_SECONDS)
        driver.drive([(caches, phases)], stack)
    report.section(
        "Behind a rate limit",
        f"{KEYS:,} keys with a TTL of {TTL_SECONDS} s start stale. They get {READS_PER_SECOND} REST reads per second "
        f"with Zipf exponent 1, and the upstream has\n`rate_limit: {CALLS_PER_SECOND}/s`. The table covers {SECONDS} s "
        f"after a warm-up of {WARM_UP_SECONDS} s.\n{driver.describe([saturated])}",
        saturated.header(),
        saturated.rows(),
    )
    saturated.check_served()
    target = Target(55, is_upper=True, unit="%")
    report.target("Stale reads behind a rate limit with `by_rate`", saturated.stale_percent(), target)


def preload(cache: Cache) -> None:
    """Stores the keys as if the origin had just responded."""
    node = cache.servers[0]
    assert isinstance(node, Node)
    with Connection(node.resp_port) as connection:
        for start in range(0, KEYS, PRELOAD_PIPELINE):
            keys = range(start, min(start + PRELOAD_PIPELINE, KEYS))
            for reply in connection.pipeline([(b"SET", b"key/%d" % key, new_value()) for key in keys]):
                if reply != b"OK":
                    raise BenchmarkError(f"filling {cache.name} failed: SET gave {reply!r}")
