"""The CPU that three idle processes use: beside etcd and Valkey, and with many shards."""

import time
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import median

from harness import holdfast
from harness.process import Service

from .. import etcd, peers
from ..comparison import Comparison, Target
from ..rounds import ratios
from ..settings import HOLDFAST, Settings

SETTLE_SECONDS = 3
# Each round is longer than a load's, because an idle server works in bursts.
ROUND_FACTOR = 2


def run(settings: Settings, report: Comparison) -> None:
    with ExitStack() as stack:
        services: list[Service] = [
            stack.enter_context(holdfast.running(settings.directory, build, {})) for build in settings.builds
        ]
        if settings.has_peers:
            services.append(stack.enter_context(etcd.running(settings.directory)))
            services.append(stack.enter_context(peers.replicated_valkey(settings)))
        one = percentages(settings, services)
    ours, baseline = one[HOLDFAST], one.get(report.baseline, [])
    if "etcd" in one:
        against_etcd = ratios(ours, one["etcd"]), ratios(baseline, one["etcd"])
        report.target("Idle CPU, against etcd", against_etcd[0], Target(1.0, is_upper=True), against_etcd[1])
    report.change("Idle, 1 shard", ours, baseline)
    rows = [[name, "1" if name in (HOLDFAST, report.baseline) else "", _cell(rounds)] for name, rounds in one.items()]

    # Only the build under test: an earlier one can take a minute to start this many shards, or fail to.
    many = {}
    for shards in (64, 256):
        with holdfast.running(settings.directory, settings.builds[0], {}, shards=shards) as cluster:
            many[shards] = percentages(settings, [cluster])[HOLDFAST]
        rows.append([HOLDFAST, str(shards), _cell(many[shards])])
        if shards == 64:
            relative = [used / median(ours) for used in many[shards]]
            report.target("Idle CPU at 64 shards, against 1 shard", relative, Target(3.0, is_upper=True))
    report.target("Idle CPU at 256 shards, of one core", many[256], Target(15, is_upper=True, unit="%"))
    for name, count, share in rows:
        report.publish(f"{name}, {count} shards" if count not in ("", "1") else name, {"Share of one core": share})
    introduction = "The CPU time of three processes without data or requests."
    report.section("Idle CPU", introduction, ["Server", "Shards", "Share of one core"], rows)


def percentages(settings: Settings, services: Sequence[Service]) -> dict[str, list[float]]:
    """Returns the percentage of one core that each service used in each round."""
    time.sleep(SETTLE_SECONDS)
    found: dict[str, list[float]] = {service.name: [] for service in services}
    for _ in range(settings.rounds):
        before = [(service.cpu_seconds(), time.monotonic()) for service in services]
        time.sleep(ROUND_FACTOR * settings.seconds)
        for service, (used, started) in zip(services, before, strict=True):
            found[service.name].append(100 * (service.cpu_seconds() - used) / (time.monotonic() - started))
    return found


def _cell(rounds: Sequence[float]) -> str:
    return f"{median(rounds):.1f}%"
