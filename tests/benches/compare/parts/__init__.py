"""The parts of the benchmark. Each starts its own servers, and adds its results to the report."""

from collections.abc import Callable
from dataclasses import dataclass

from ..comparison import Comparison
from ..settings import Settings
from . import atomic, contention, costs, idle, instructions, refresh, shards, startup, storage, throughput
from .calls import measure as calls
from .calls import regions
from .libraries import invalidation
from .libraries import measure as libraries
from .origin import outage, saturation, traces, unchanged


@dataclass(frozen=True)
class Part:
    run: Callable[[Settings, Comparison], None]
    # The programs that it needs beside Valkey or Redis: always, and only to measure other servers.
    programs: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    has_grpc_client: bool = False
    # If not, the build without PGO is left out.
    depends_on_speed: bool = True
    uses_valkey: bool = True


# In the order of the results page.
PARTS = {
    "proxy": Part(costs.proxy, peers=("nginx", "varnishd", "hitch")),
    "calls": Part(calls.costs, peers=("nginx", "varnishd"), uses_valkey=False),
    "latency": Part(calls.latency, peers=("nginx", "varnishd"), depends_on_speed=False, uses_valkey=False),
    "regions": Part(regions.run, programs=("cc",), depends_on_speed=False, uses_valkey=False),
    "grpc": Part(costs.grpc, peers=("etcd",), has_grpc_client=True),
    "libraries": Part(libraries.run, depends_on_speed=False),
    "invalidation": Part(invalidation.run, depends_on_speed=False),
    "costs": Part(costs.others, programs=("nginx",)),
    "throughput": Part(throughput.in_memory, programs=("wrk",), peers=("nginx",)),
    "instructions": Part(instructions.run, programs=("valgrind", "vgdb", "nginx")),
    "shared": Part(contention.run),
    "storage": Part(storage.run),
    "eviction": Part(throughput.with_eviction),
    "shards": Part(shards.run),
    "refresh": Part(refresh.run, programs=("nginx",)),
    "atomic": Part(atomic.run),
    "startup": Part(startup.run),
    "idle": Part(idle.run, peers=("etcd",)),
    "unchanged": Part(unchanged.run, depends_on_speed=False),
    "origin": Part(outage.run, peers=("nginx", "varnishd"), depends_on_speed=False, uses_valkey=False),
    "traces": Part(traces.run, peers=("nginx",), uses_valkey=False),
    "busy-trace": Part(traces.run_busy, peers=("nginx",), uses_valkey=False),
    "saturation": Part(saturation.run, depends_on_speed=False),
}
DEFAULT_PARTS = [name for name in PARTS if name not in ("saturation", "traces")]
QUICK_PARTS = ["proxy", "grpc", "throughput", "shards", "refresh", "idle"]
