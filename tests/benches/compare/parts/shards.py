"""The cost of a Set at 16 shards against one, and the share of Sets that reach a follower."""

from contextlib import ExitStack
from functools import partial

from harness import holdfast

from .. import loads
from ..comparison import Comparison, Target, spread
from ..rounds import Load, alternate, ratios
from ..settings import HOLDFAST, Settings

SHARDS = 16
KEYS = 10_000


def run(settings: Settings, report: Comparison) -> None:
    sides: dict[str, Load] = {}
    with ExitStack() as stack:
        for build in settings.builds:
            for shards in (1, SHARDS):
                cluster = stack.enter_context(holdfast.running(settings.directory, build, {}, shards=shards))
                load = partial(loads.library, cluster, "set", prefix="key/", keys=KEYS, seconds=settings.seconds)
                sides[f"{build.name} at {shards}"] = load
        results = alternate("Library Set by shard count", sides, settings.rounds)

    names = [build.name for build in settings.builds]
    one, many = ({name: results[f"{name} at {shards}"] for name in names} for shards in (1, SHARDS))
    report.compare("Library Set, 1 shard", one, None, None)
    report.compare(f"Library Set, {SHARDS} shards", many, None, None)
    cost = {name: ratios(many[name].values("cpu_us"), one[name].values("cpu_us")) for name in names}
    title = f"CPU per Set at {SHARDS} shards, against 1 shard"
    report.target(title, cost[HOLDFAST], Target(2.0, is_upper=True), cost.get(report.baseline, []))
    report.publish(f"Library Set, {SHARDS} shards", {"CPU against 1 shard": spread(cost[HOLDFAST])})
    # This also counts the warm-up, whose first Sets are sent before the client knows the leaders.
    forwarded = {name: many[name].values("forwarded") for name in names}
    title = f"Sets forwarded at {SHARDS} shards"
    report.target(title, forwarded[HOLDFAST], Target(1, is_upper=True, unit="%"), forwarded.get(report.baseline, []))
    report.loads_section("Shards", f"{loads.CALLERS} callers of one client overwrite {KEYS:,} keys.")
