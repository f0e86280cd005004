"""The loads that `--loads` selects, with their references and CPU targets."""

from dataclasses import dataclass, replace
from enum import Enum, auto

from .api import ApiGets
from .unary import UnaryCalls
from .workloads import HttpGets, Keys, LibraryGets, Mgets, Mixed, ProxyGets, Sets, SingleMget, Workload

UPSTREAM_PREFIX = "ups:"
# Each of these keys costs a fetch, or a Set before every run of `holdfast bench`.
UPSTREAM_KEYS_MAX = 10_000
# Of the proxy and gRPC rows.
API_KEYS_MAX = 2_000
# Of the row with 500 KB, whose responses must all fit in memory.
LARGEST_KEYS_MAX = 100
UNARY_PREFIX = "user/"


class Layout(Enum):
    """How a cluster is configured, and which node takes the load."""

    # A single node with a proxy in front of an API, beside nginx and Varnish.
    PROXY = auto()
    # Three nodes beside three of etcd. A follower takes the reads, and the leader the writes.
    GRPC = auto()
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
    """Another load on the same cluster, which takes the place of another server."""

    title: str
    workload: Workload


@dataclass(frozen=True)
class Row:
    title: str
    workload: Workload
    # The highest acceptable ratio of Holdfast's CPU time to that of the first reference.
    target: float | None = None
    layout: Layout = Layout.SINGLE
    control: Control | None = None
    # Whether connections use TLS, and clients a token.
    is_secure: bool = False

    @property
    def part(self) -> str:
        """Returns the name of the part that measures the row's CPU time."""
        return {Layout.PROXY: "proxy", Layout.GRPC: "grpc"}.get(self.layout, "costs")


def rows(key_count: int) -> dict[str, Row]:
    """Returns the rows in the order in which they must run: writes replace the values that reads expect."""
    keys, cold = Keys("key:", key_count), Keys("key:", 40_000, 1_000)
    few = min(key_count, UPSTREAM_KEYS_MAX)
    plain, backed = Keys("key:", few), Keys(UPSTREAM_PREFIX, few, has_upstream=True)

    def on_follower(title: str, workload: Workload, control: str, reference: Workload, target: float = 1.15) -> Row:
        title = f"Upstream-backed key on a follower, {title}"
        return Row(title, workload, target, Layout.UPSTREAM, Control(control, reference))

    return {
        **_also_secure(_proxy_rows(min(key_count, API_KEYS_MAX)), {"proxy-1k": 1.0}),
        **_also_secure(_grpc_rows(min(key_count, API_KEYS_MAX)), {"grpc-get50": 0.2}),
        "get1": Row("RESP GET, pipeline 1", Workload(keys, waves_per_slice=10), 0.9),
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
        "upstream-redis": on_follower(
            "RESP GET, pipeline 16",
            Workload(backed, depth=16, waves_per_slice=4),
            "a plain GET",
            Workload(plain, depth=16, waves_per_slice=4),
            1.1,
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


def _proxy_rows(urls: int) -> dict[str, Row]:
    def row(title: str, prefix: str, size: int, target: float, has_vary: bool = False) -> Row:
        workload = ApiGets(Keys(prefix, urls, size, has_upstream=True), waves_per_slice=10, has_vary=has_vary)
        return Row(f"Proxy hit, {title}", workload, target, Layout.PROXY)

    files = Keys("files/", min(urls, LARGEST_KEYS_MAX), 500_000, has_upstream=True)
    return {
        "proxy-1k": row("1 KB", "users/", 1_000, 0.95),
        "proxy-vary": row("1 KB with `Vary`", "teams/", 1_000, 1.05, has_vary=True),
        "proxy-20k": row("20 KB", "reports/", 20_000, 1.2),
        "proxy-500k": Row("Proxy hit, 500 KB", ApiGets(files, connections=8, waves_per_slice=4), layout=Layout.PROXY),
    }


def _grpc_rows(key_count: int) -> dict[str, Row]:
    def row(title: str, work: str, connections: int, target: float | None = None, depth: int = 1) -> Row:
        return Row(title, UnaryCalls(Keys(UNARY_PREFIX, key_count), connections, depth, work=work), target, Layout.GRPC)

    return {
        "grpc-get50": row("Unary Get, 50 connections", "get", 50, 0.35),
        "grpc-multiplexed": row("Unary Get, 50 callers on one connection", "get", 1, depth=50),
        "grpc-get1": row("Unary Get, one caller", "get", 1),
        "grpc-linearizable50": row("Linearizable Get, 50 connections", "linearizable", 50, 0.8),
        "grpc-linearizable1": row("Linearizable Get, one caller", "linearizable", 1),
        "grpc-set50": row("Unary Set, 50 connections", "set", 50, 0.9),
        "grpc-set1": row("Unary Set, one caller", "set", 1, 1.3),
    }


def _also_secure(plain: dict[str, Row], targets: dict[str, float]) -> dict[str, Row]:
    """Returns the rows, and then each again with TLS and a token."""
    return plain | {
        f"{name}-tls": replace(row, title=f"{row.title}, TLS and token", target=targets.get(name), is_secure=True)
        for name, row in plain.items()
    }


def _large(keys: Keys, depth: int) -> Workload:
    return Workload(keys, connections=8, depth=depth, waves_per_slice=4)
