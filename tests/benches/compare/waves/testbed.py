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
from harness.origin import Origin
from harness.process import Server, Service, scratch
from harness.report import BenchmarkError
from harness.tls import Credentials

from .. import etcd, peers
from ..rounds import wait_until_quiet
from ..settings import MEMORY_BYTES, TTL_SECONDS, Settings
from . import driver
from .api import ApiGets, ApiOrigin
from .rows import UNARY_PREFIX, UPSTREAM_PREFIX, Layout, Row
from .unary import UnaryCalls, UnaryClient
from .workloads import HttpGets, Keys, LibraryGets, ProxyGets, Workload

S = TypeVar("S", bound=Service)


@dataclass(frozen=True)
class Side:
    """A workload, and the server that is ready for it. `service` has the processes whose CPU time counts."""

    service: Service
    port: int
    workload: Workload
    credentials: Credentials | None = None


@dataclass
class Testbed:
    """The servers of one layout. Each starts on first use, and runs until `stack` closes."""

    settings: Settings
    layout: Layout
    stack: ExitStack
    nodes: int
    # Precedes the command of Holdfast, Valkey and nginx.
    launcher: Sequence[str]
    is_secure: bool = False
    _filled: set[tuple[int, Keys]] = field(default_factory=set)

    @cached_property
    def clusters(self) -> list[Holdfast]:
        is_cold, has_upstream = self.layout is Layout.COLD, self.layout is Layout.UPSTREAM
        config: dict[str, object] = {
            "memory": {"max_bytes": "8MiB" if is_cold else f"{MEMORY_BYTES}B"},
            # A connection sends its first request only once all servers have theirs.
            "limits": {"handshake_timeout": "1min"},
        }
        if has_upstream or self.layout is Layout.PROXY:
            port = self._origin.port if has_upstream else self._api.port
            config |= {
                "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{port}"}}},
                "proxies": {"api": {"upstream": "origin"}},
                "policy_defaults": {"ttl": f"{TTL_SECONDS}s"},
                "policies": [{"match": f"{UPSTREAM_PREFIX}*", "upstream": "origin"}],
            }
        if self._credentials:
            config |= self._credentials.config("api/*", f"{UNARY_PREFIX}*", f"{UPSTREAM_PREFIX}*", "key:*")
        place, nodes = self.settings.directory, self.nodes
        return [
            self._start(
                holdfast.running(place, build, config, nodes=nodes, launcher=self.launcher, has_regions=has_upstream)
            )
            for build in self.settings.builds
        ]

    def node(self, cluster: Holdfast) -> Node:
        """Returns the node that takes the load, or with the gRPC layout its reads."""
        followers = [node for node in cluster.servers if node is not cluster.leader]
        return followers[0] if followers and self.layout in (Layout.UPSTREAM, Layout.GRPC) else cluster.leader

    def ours(self, cluster: Holdfast, workload: Workload) -> Side:
        node, credentials = self.node(cluster), self._credentials
        if isinstance(workload, LibraryGets):
            return Side(cluster, node.client_port, workload)
        if isinstance(workload, UnaryCalls):
            node = cluster.leader if workload.writes else node
            return self._unary(Side(cluster, node.client_port, workload, credentials), node)
        if isinstance(workload, ProxyGets):
            return self._fill(Side(cluster, node.proxy_port, workload, credentials))
        port = node.client_port if isinstance(workload, HttpGets) else node.resp_port
        return replace(self._fill(Side(cluster, node.resp_port, workload, credentials)), port=port)

    def peers(self, workload: Workload) -> Iterator[Side]:
        """Yields the other servers that take a workload. The first is the reference of a row's target."""
        if isinstance(workload, UnaryCalls):
            cluster = self._etcd
            member = (cluster.leader() + (not workload.writes)) % len(cluster.ports)
            port = cluster.ports[member]
            yield self._unary(Side(cluster, port, workload, cluster.log_in(port)), cluster.servers[member])
        elif isinstance(workload, ApiGets):
            yield self._fill(Side(self._api_nginx, self._api_nginx.port, workload, self._credentials))
            yield self._fill(Side(self._varnish, self._varnish.port, workload, self._credentials))
        elif isinstance(workload, HttpGets):
            keys = replace(workload.keys, has_upstream=True)
            workload = ProxyGets(keys, workload.connections, waves_per_slice=workload.waves_per_slice)
            yield self._fill(Side(self._nginx, self._nginx.port, workload))
        else:
            yield self._fill(Side(self._valkey, self._valkey.port, workload))

    def unary_client(self, side: Side) -> UnaryClient:
        return UnaryClient(self.settings.grpc_client, side.port, side.service.name == "etcd", side.credentials)

    @contextmanager
    def checked(self) -> Iterator[None]:
        """Fails if the origin was called within the context, or if a cluster now has another leader."""
        calls, etcd_leader = self._origin_calls(), self._etcd_leader()
        yield
        if calls != self._origin_calls():
            raise BenchmarkError("some reads were not hits: the origin was called")
        if etcd_leader != self._etcd_leader():
            raise BenchmarkError("the leader of etcd changed; run again on an idle machine")
        for cluster in self.clusters:
            if not cluster.leader.metric("is_leader"):
                raise BenchmarkError(f"the leader of {cluster.name} changed; run again on an idle machine")

    def _etcd_leader(self) -> int | None:
        return self._etcd.leader() if self.layout is Layout.GRPC and self.settings.has_peers else None

    def _origin_calls(self) -> float:
        if self.layout is Layout.PROXY:
            return self._api.calls
        nodes = (node for cluster in self.clusters for node in cluster.servers)
        return sum(sum(node.samples("upstream_calls_total")) for node in nodes)

    @cached_property
    def _credentials(self) -> Credentials | None:
        if not self.is_secure:
            return None
        return Credentials.create(self.stack.enter_context(scratch(self.settings.directory)))

    @cached_property
    def _api(self) -> Origin:
        return self.stack.enter_context(ApiOrigin().in_thread())

    @cached_property
    def _api_nginx(self) -> Service:
        return self._start(peers.api_nginx(self.settings, self._api.port, self.launcher, self._credentials))

    @cached_property
    def _varnish(self) -> Service:
        if self._credentials:
            return self._start(peers.varnish_with_hitch(self.settings, self._api.port, self._credentials))
        return self._start(peers.varnish(self.settings, self._api.port, TTL_SECONDS))

    @cached_property
    def _etcd(self) -> etcd.Etcd:
        return self._start(etcd.running(self.settings.directory, self._credentials, UNARY_PREFIX))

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
        with batch_scheduling():
            return self.stack.enter_context(service)

    def _unary(self, side: Side, node: Server) -> Side:
        """Counts only `node` for a local read, which no other node takes part in."""
        side = self._fill(side)
        if isinstance(side.workload, UnaryCalls) and side.workload.work == "get":
            return replace(side, service=Service(side.service.name, [node], side.port))
        return side

    def _fill(self, side: Side) -> Side:
        if (filled := (side.port, side.workload.keys)) not in self._filled:
            if isinstance(side.workload, UnaryCalls):
                self.unary_client(side).fill(side.workload)
            else:
                # A URL's first hit costs more: nginx, for one, opens its file.
                for _ in range(2 if isinstance(side.workload, ApiGets) else 1):
                    driver.fill(side.service, side.port, side.workload, side.credentials)
            wait_until_quiet(side.service)
            self._filled.add(filled)
        return side


def testbeds(
    settings: Settings, rows: Sequence[Row], stack: ExitStack, *, nodes_max: int, launcher: Sequence[str] = ()
) -> Iterator[tuple[Row, Testbed]]:
    """Yields each row with its servers, which stop when the layout changes. Keeps to one core until `stack` closes."""
    stack.enter_context(one_core())
    for (layout, is_secure), group in groupby(rows, lambda row: (row.layout, row.is_secure)):
        nodes = 1 if layout in (Layout.PROXY, Layout.SINGLE, Layout.COLD) else nodes_max
        testbed = Testbed(settings, layout, stack.enter_context(ExitStack()), nodes, launcher, is_secure)
        for row in group:
            yield row, testbed
        testbed.stack.close()


@contextmanager
def one_core() -> Iterator[None]:
    """Confines this thread, and what it starts meanwhile, to one core."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


@contextmanager
def batch_scheduling() -> Iterator[None]:
    """Keeps servers that start meanwhile from preempting the driver. They find a whole wave, as at saturation."""
    policy, priority = os.sched_getscheduler(0), os.sched_getparam(0)
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    try:
        yield
    finally:
        os.sched_setscheduler(0, policy, priority)
