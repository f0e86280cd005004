"""The loads that `--loads` selects, with their references and CPU targets."""

from dataclasses import dataclass
from enum import Enum, auto

from .workloads import HttpGets, Keys, LibraryGets, Mgets, Mixed, ProxyGets, Sets, SingleMget, Workload

UPSTREAM_PREFIX = "ups:"
# Each of these keys costs a fetch, or a Set before every run of `holdfast bench`.
UPSTREAM_KEYS_MAX = 10_000


class Layout(Enum):
    """How a cluster is configured, and which node takes the load."""

    # A single node, with all keys in memory.
    SINGLE = auto()
    # The leader.
    REPLICATED = auto()
    # A follower, with an upstream policy and a proxy.
    UPSTREAM = auto()
    # A single node, with most keys only on disk.
    COLD = auto()


@dataclass(frozen=True)
class Control:
    """Another load on the same cluster, which takes the place of Valkey or nginx."""

    title: str
    workload: Workload


@dataclass(frozen=True)
class Row:
    title: str
    workload: Workload
    # The highest acceptable ratio of Holdfast's CPU time to the reference's.
    target: float | None = None
    layout: Layout = Layout.SINGLE
    control: Control | None = None


def rows(key_count: int) -> dict[str, Row]:
    """Returns the rows in the order in which they must run: writes replace the values that reads expect."""
    keys, cold = Keys("key:", key_count), Keys("key:", 40_000, 1_000)
    few = min(key_count, UPSTREAM_KEYS_MAX)
    plain, backed = Keys("key:", few), Keys(UPSTREAM_PREFIX, few, has_upstream=True)

    def on_follower(title: str, workload: Workload, control: str, reference: Workload) -> Row:
        title = f"Upstream-backed key on a follower, {title}"
        return Row(title, workload, 1.15, Layout.UPSTREAM, Control(control, reference))

    return {
        "get1": Row("RESP GET, pipeline 1", Workload(keys, waves_per_slice=10), 0.95),
        "get16": Row("RESP GET, pipeline 16", Workload(keys, depth=16, waves_per_slice=4), 0.8),
        "mget": Row("RESP MGET of 10, pipeline 16", Mgets(keys, depth=16), 0.7),
        "get4k": Row("RESP GET of 4 KiB, pipeline 16", _large(Keys("4ki:", 1_000, 4096), depth=16)),
        "get5k": Row("RESP GET of 5 KiB, pipeline 16", _large(Keys("5ki:", 1_000, 5120), depth=16)),
        "get100k": Row("RESP GET of 100 KB, pipeline 1", _large(Keys("big:", 200, 100_000), depth=1)),
        "rest": Row("REST GET", HttpGets(Keys("one:", 1), waves_per_slice=10), 1.1),
        "mixed": Row(
            "RESP SET and GET alternating, pipeline 100", Mixed(keys, connections=1, depth=100), None, Layout.REPLICATED
        ),
        "set1": Row("RESP SET, pipeline 1", Sets(keys, waves_per_slice=4), 1.6, Layout.REPLICATED),
        "set16": Row("RESP SET, pipeline 16", Sets(keys, depth=16), 1.7, Layout.REPLICATED),
        "lone": Row("RESP SET, one caller", Sets(keys, connections=1, waves_per_slice=10), None, Layout.REPLICATED),
        "proxy": Row(
            "Proxy hit", ProxyGets(Keys("one:", 1, has_upstream=True), waves_per_slice=10), 1.1, Layout.UPSTREAM
        ),
        "upstream-redis": on_follower(
            "RESP GET, pipeline 16",
            Workload(backed, depth=16, waves_per_slice=4),
            "a plain GET",
            Workload(plain, depth=16, waves_per_slice=4),
        ),
        "upstream-proxy": on_follower(
            "proxy", ProxyGets(backed, waves_per_slice=10), "a plain REST GET", HttpGets(plain, waves_per_slice=10)
        ),
        "upstream-grpc": on_follower("gRPC", LibraryGets(backed), "a plain Get", LibraryGets(plain)),
        "cold": Row(
            "Cold RESP GET, pipeline 16",
            Workload(cold, connections=1, depth=16, waves_per_slice=10),
            1.2,
            Layout.COLD,
            Control("one MGET", SingleMget(cold, connections=1, depth=16, waves_per_slice=10)),
        ),
    }


def _large(keys: Keys, depth: int) -> Workload:
    return Workload(keys, connections=8, depth=depth, waves_per_slice=4)
