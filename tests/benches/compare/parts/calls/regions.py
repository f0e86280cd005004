"""The latency that a proxy adds to a call when its commit is slow, because of distance or of the disks."""

import subprocess
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from harness import holdfast
from harness.holdfast import Build
from harness.process import program, scratch
from harness.report import BenchmarkError, progress

from ...comparison import Comparison, Target
from ...settings import HOLDFAST, Settings
from .measure import LATENCY_SLICE_REQUESTS, added_latency
from .rows import ROWS, CallRow, CountingOrigin
from .sides import Side, fill, proxy_config

ROUND_TRIP_MS = 150
ORIGIN_MS = 10
SYNC_MS = 500
# The number of rounds for each of `--rounds` x `--seconds`.
ROUNDS = 2
SLOW_DISK = Path(__file__).parents[4] / "src/slow_disk.c"


@dataclass(frozen=True)
class Scenario:
    title: str
    # The most milliseconds that Holdfast may add at p50.
    target: float = 5
    row: CallRow = ROWS["miss-1k"]
    nodes: int = 3
    learners: int = 0
    is_on_leader: bool = False
    # If so, the nodes share a region.
    has_slow_disks: bool = False
    upstream: Mapping[str, object] = field(default_factory=dict)


SCENARIOS = [
    Scenario("Miss on a far learner", nodes=2, learners=1),
    Scenario(
        "Miss on a far learner, `fetch_from: leader`",
        # One round trip for the claim, and one through the tunnel.
        2 * ROUND_TRIP_MS + 5,
        nodes=2,
        learners=1,
        upstream={"fetch_from": "leader"},
    ),
    Scenario("Miss on the leader of three regions", is_on_leader=True),
    Scenario("Miss on a follower of three regions"),
    Scenario(f"Miss, syncs of {SYNC_MS} ms", has_slow_disks=True),
    Scenario(f"Refresh that gets a 304, syncs of {SYNC_MS} ms", row=ROWS["refresh-304"], has_slow_disks=True),
]


def run(settings: Settings, report: Comparison) -> None:
    table = []
    try:
        for scenario in SCENARIOS:
            try:
                lines = measure(settings, scenario)
            except (BenchmarkError, OSError) as error:
                raise BenchmarkError(f"{scenario.title}: {error}") from error
            progress(f"{scenario.title}: {'; '.join(f'{name} {p50}' for name, p50, *_ in lines)}")
            _record(scenario, lines, report)
            table += [[scenario.title, *line] for line in lines]
    finally:
        introduction = (
            "The milliseconds that the proxy adds to one caller's p50 and p99. Regions have a round trip of "
            f"{ROUND_TRIP_MS} ms, and\nthe origin takes {ORIGIN_MS} ms in each. With slow syncs, a follower of three "
            "nodes in one region takes the requests."
        )
        header = ["Load", "Server", "Added at p50 (ms)", "Added at p99 (ms)", "Requests"]
        report.section("Regions and slow disks", introduction, header, table)


def measure(settings: Settings, scenario: Scenario) -> list[list[str]]:
    """Returns the lines of `added_latency`, for the builds that have the scenario's settings."""
    seconds = settings.rounds * settings.seconds
    rounds = ROUNDS * seconds
    with ExitStack() as stack:
        root = stack.enter_context(scratch(settings.directory))
        sync_ms = root / "sync_ms"
        launcher = _slow_disk_launcher(sync_ms) if scenario.has_slow_disks else []
        started = {build.name: _start(settings, build, scenario, launcher, stack) for build in settings.builds}
        sides = {name: side for name, side in started.items() if side}
        fill(list(sides.values()), (rounds + 1) * LATENCY_SLICE_REQUESTS)
        for side in sides.values():
            side.origin.delay_seconds = ORIGIN_MS / 1000
        sync_ms.write_text(str(SYNC_MS))
        return added_latency(sides, seconds, rounds, stack)


def _slow_disk_launcher(sync_ms: Path) -> list[str]:
    """Returns a prefix for a command, which delays each sync by the milliseconds in that file once it exists."""
    library = sync_ms.with_name("slow_disk.so")
    subprocess.run([program("cc"), "-shared", "-fPIC", "-o", library, SLOW_DISK, "-ldl"], check=True)
    return ["env", f"LD_PRELOAD={library}", f"SLOW_DISK_FILE={sync_ms}"]


def _start(settings: Settings, build: Build, scenario: Scenario, launcher: list[str], stack: ExitStack) -> Side | None:
    origin = stack.enter_context(CountingOrigin().in_thread())
    config = proxy_config(scenario.row, origin, **scenario.upstream)
    if build.name != HOLDFAST and not build.accepts({"upstreams": config["upstreams"]}, settings.directory):
        return None
    cluster = stack.enter_context(
        holdfast.running(
            settings.directory,
            build,
            config,
            nodes=scenario.nodes,
            learners=scenario.learners,
            launcher=launcher,
            has_regions=not scenario.has_slow_disks,
            round_trip_seconds=0 if scenario.has_slow_disks else ROUND_TRIP_MS / 1000,
        )
    )
    node = next(node for node in cluster.servers if (node is cluster.leader) == scenario.is_on_leader)
    return Side(scenario.row, cluster, node.proxy_port, origin)


def _record(scenario: Scenario, lines: list[list[str]], report: Comparison) -> None:
    medians = {name: [float(p50)] for name, p50, *_ in lines}
    target = Target(scenario.target, is_upper=True, unit=" ms")
    report.target(f"Added latency: {scenario.title}", medians[HOLDFAST], target, medians.get(report.baseline, ()))
    report.publish(scenario.title, {name: f"{p50}, {p99}" for name, p50, p99, _ in lines})
