"""Starts and fills the servers that a row needs, all on the driver's core."""

import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby
from typing import TypeVar

from harness import holdfast
from harness.holdfast import Holdfast, Node
from harness.process import Service
from harness.report import BenchmarkError

from .. import peers
from ..rounds import wait_until_quiet
from ..settings import MEMORY_BYTES, TTL_SECONDS, Settings
from . import driver
from .rows import UPSTREAM_PREFIX, Layout, Row
from .workloads import HttpGets, Keys, LibraryGets, ProxyGets, Workload

S = TypeVar("S", bound=Service)


@dataclass(frozen=True)
class Side:
    """A workload, and the server that is ready for it."""

    service: Service
    port: int
    workload: Workload


@dataclass
class Testbed:
    """The servers of one layout. Each starts on first use, and runs until `stack` closes."""

    settings: Settings
    layout: Layout
    stack: ExitStack
    nodes: int
    # Precedes the command of each measured server.
    launcher: Sequence[str]
    _filled: set[tuple[int, Keys]] = field(default_factory=set)

    @cached_property
    def clusters(self) -> list[Holdfast]:
        is_cold, has_upstream = self.layout is Layout.COLD, self.layout is Layout.UPSTREAM
        config: dict[str, object] = {"memory": {"max_bytes": "8MiB" if is_cold else f"{MEMORY_BYTES}B"}}
        if has_upstream:
            config |= {
                "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{self._origin.port}"}}},
                "proxies": {"api": {"upstream": "origin"}},
                "policy_defaults": {"ttl": f"{TTL_SECONDS}s"},
                "policies": [{"match": f"{UPSTREAM_PREFIX}*", "upstream": "origin"}],
            }
        place, nodes = self.settings.directory, self.nodes
        return [
            self._start(
                holdfast.running(place, build, config, nodes=nodes, launcher=self.launcher, has_regions=has_upstream)
            )
            for build in self.settings.builds
        ]

    def node(self, cluster: Holdfast) -> Node:
        """Returns the node that takes the load."""
        followers = [node for node in cluster.servers if node is not cluster.leader]
        return followers[0] if followers and self.layout is Layout.UPSTREAM else cluster.leader

    def ours(self, cluster: Holdfast, workload: Workload) -> Side:
        node = self.node(cluster)
        if isinstance(workload, LibraryGets):
            return Side(cluster, node.client_port, workload)
        if isinstance(workload, ProxyGets):
            return self._fill(Side(cluster, node.proxy_port, workload), node.proxy_port)
        port = node.client_port if isinstance(workload, HttpGets) else node.resp_port
        return self._fill(Side(cluster, port, workload), node.resp_port)

    def peer(self, workload: Workload) -> Side:
        """Returns nginx for HTTP, and otherwise Valkey."""
        if isinstance(workload, HttpGets):
            service, keys = self._nginx, replace(workload.keys, has_upstream=True)
            workload = ProxyGets(keys, workload.connections, waves_per_slice=workload.waves_per_slice)
        else:
            service = self._valkey
        return self._fill(Side(service, service.port, workload), service.port)

    @contextmanager
    def checked(self) -> Iterator[None]:
        """Fails if the origin was called within the context, or if a cluster now has another leader."""
        calls = self._origin_calls()
        yield
        if calls != self._origin_calls():
            raise BenchmarkError("some reads were not hits: Holdfast called the origin")
        for cluster in self.clusters:
            if not cluster.leader.metric("is_leader"):
                raise BenchmarkError(f"the leader of {cluster.name} changed; run again on an idle machine")

    def _origin_calls(self) -> float:
        nodes = (node for cluster in self.clusters for node in cluster.servers)
        return sum(sum(node.samples("upstream_calls_total")) for node in nodes)

    @cached_property
    def _origin(self) -> Service:
        return self._start(peers.nginx_origin(self.settings))

    @cached_property
    def _nginx(self) -> Service:
        return self._start(peers.single_process_nginx(self.settings, self._origin.port, self.launcher))

    @cached_property
    def _valkey(self) -> Service:
        # One rewrite of the append-only file would outweigh all the writes of the short row that it falls into.
        valkey = peers.replicated_valkey(self.settings, replicas=self.nodes - 1, launcher=self.launcher, rewrites=False)
        return self._start(valkey)

    def _start(self, service: AbstractContextManager[S]) -> S:
        # A server that inherits SCHED_BATCH does not preempt the driver. It finds a whole wave waiting, as it would
        # at saturation.
        policy, priority = os.sched_getscheduler(0), os.sched_getparam(0)
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        try:
            return self.stack.enter_context(service)
        finally:
            os.sched_setscheduler(0, policy, priority)

    def _fill(self, side: Side, port: int) -> Side:
        if (port, side.workload.keys) not in self._filled:
            driver.fill(side.service, port, side.workload)
            wait_until_quiet(side.service)
            self._filled.add((port, side.workload.keys))
        return side


def testbeds(
    settings: Settings, rows: Sequence[Row], stack: ExitStack, *, nodes_max: int, launcher: Sequence[str] = ()
) -> Iterator[tuple[Row, Testbed]]:
    """Yields each row with its servers, which stop when the layout changes. Keeps to one core until `stack` closes."""
    cores = os.sched_getaffinity(0)
    stack.callback(os.sched_setaffinity, 0, cores)
    os.sched_setaffinity(0, {max(cores)})
    for layout, group in groupby(rows, lambda row: row.layout):
        nodes = 1 if layout in (Layout.SINGLE, Layout.COLD) else nodes_max
        testbed = Testbed(settings, layout, stack.enter_context(ExitStack()), nodes, launcher)
        for row in group:
            yield row, testbed
        testbed.stack.close()
