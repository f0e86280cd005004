"""The ways in which clients reach the cluster."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from cluster import CLIENT_PORT, REDIS_PORT, Cluster
from network import CLIENTS
from service import Service


@dataclass(frozen=True)
class Route:
    grpc: Sequence[str]
    redis: Sequence[str] = ()
    #: Called once all clients are connected.
    before_fault: Callable[[], None] = lambda: None


def _direct(cluster: Cluster, directory: Path, cleanup: contextlib.ExitStack) -> Route:
    return Route(cluster.addresses(CLIENT_PORT), cluster.addresses(REDIS_PORT))


def _service(cluster: Cluster, directory: Path, cleanup: contextlib.ExitStack) -> Route:
    service = Service(CLIENTS.ip, [CLIENT_PORT, REDIS_PORT], [host.ip for host in cluster.hosts], cleanup)

    def unpin() -> None:
        service.is_pinned = False

    return Route([f"{CLIENTS.ip}:{CLIENT_PORT}"], [f"{CLIENTS.ip}:{REDIS_PORT}"], unpin)


ROUTES = {"direct": _direct, "service": _service}
