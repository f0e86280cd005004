"""The parts of the benchmark, one per module. Each starts its own servers, and adds its results to the report."""

from collections.abc import Callable
from dataclasses import dataclass

from ..comparison import Comparison
from ..settings import Settings
from . import atomic, costs, idle, instructions, proxy, refresh, shards, startup, storage, throughput
from .origin import outage, saturation, traces, unchanged


@dataclass(frozen=True)
class Part:
    run: Callable[[Settings, Comparison], None]
    # The programs that it needs beside Valkey or Redis: always, and only to measure other servers.
    programs: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()


PARTS = {
    "idle": Part(idle.run, peers=("etcd",)),
    "throughput": Part(throughput.in_memory, programs=("wrk",), peers=("nginx",)),
    "costs": Part(costs.run, programs=("nginx",)),
    "instructions": Part(instructions.run, programs=("valgrind", "vgdb", "nginx")),
    "storage": Part(storage.run),
    "eviction": Part(throughput.with_eviction),
    "shards": Part(shards.run),
    "refresh": Part(refresh.run, programs=("nginx",)),
    "atomic": Part(atomic.run),
    "startup": Part(startup.run),
    "proxy": Part(proxy.run, programs=("wrk", "nginx")),
    "unchanged": Part(unchanged.run),
    "origin": Part(outage.run, peers=("nginx", "varnishd")),
    "saturation": Part(saturation.run),
    "traces": Part(traces.run, peers=("nginx",)),
}
DEFAULT_PARTS = [name for name in PARTS if name not in ("saturation", "traces")]
QUICK_PARTS = ["idle", "throughput", "shards", "refresh"]
