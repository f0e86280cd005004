"""Runs every client through its faults on every route, and prints the results as tables.

Each fault on each route gets a new cluster. `driver.py` says how to add a client.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc_clients
import network
import node_loss
import redis_clients
import region_loss
import routes
import slow_link
from cluster import Cluster
from driver import Client
from rounds import Cell, Round, show


@dataclass(frozen=True)
class Table:
    """Faults that are run and judged alike."""

    faults: Collection[str]
    #: The `node` section of each node's configuration.
    nodes: Sequence[Mapping[str, str]]
    #: Returns a cell for each client of the round.
    run: Callable[[Round], list[Cell]]
    routes_of: Callable[[Client], Sequence[str]]


TABLES = [
    Table(node_loss.FAULTS, node_loss.NODES, node_loss.run, lambda client: client.routes),
    Table(region_loss.FAULTS, region_loss.NODES, region_loss.run, lambda client: client.region_routes),
    Table(slow_link.FAULTS, slow_link.NODES, slow_link.run, lambda client: client.slow_link_routes),
]
CLIENTS = [*grpc_clients.CLIENTS, *redis_clients.CLIENTS]
ROUTES = {**routes.ROUTES, **routes.REGION_ROUTES, **redis_clients.ROUTES}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of holdfastd and holdfast")
    names = [client.name for client in CLIENTS]
    faults = [fault for table in TABLES for fault in table.faults]
    parser.add_argument("--clients", nargs="+", choices=names, default=names)
    parser.add_argument("--routes", nargs="+", choices=ROUTES, default=["direct", "service", *routes.REGION_ROUTES])
    parser.add_argument("--faults", nargs="+", choices=faults, default=faults)
    options = parser.parse_args()
    network.enter_namespaces()

    cells = [cell for table in TABLES for cell in run_table(table, options)]
    if not cells:
        parser.error("none of these clients runs through these faults on these routes")
    return any(cell.has_failed for cell in cells)


def run_table(table: Table, options: argparse.Namespace) -> list[Cell]:
    """Runs and prints the part of `table` that `options` select."""
    faults = [fault for fault in options.faults if fault in table.faults]
    rows: dict[tuple[str, str], list[Cell]] = {}
    for route in options.routes:
        clients = [client for client in CLIENTS if client.name in options.clients and route in table.routes_of(client)]
        for fault in faults if clients else ():
            cells = run_round(table, options.binaries.resolve(), clients, route, fault)
            for client, cell in zip(clients, cells, strict=True):
                print(f"{route}, {fault}: {client.name} {cell.text}", file=sys.stderr)
                rows.setdefault((client.name, route), []).append(cell)
    if rows:
        names = [client.name for client in CLIENTS]
        print("\n| Client | Route |", " | ".join(fault.capitalize() for fault in faults), "|")
        print("|--" * (2 + len(faults)) + "|")
        for name, route in sorted(rows, key=lambda row: names.index(row[0])):
            print(f"| {name} | {route} |", " | ".join(cell.text for cell in rows[name, route]), "|", flush=True)
    return [cell for row in rows.values() for cell in row]


def run_round(table: Table, binaries: Path, clients: list[Client], route_name: str, fault: str) -> list[Cell]:
    config = {name: value for client in clients for name, value in client.node_config.get(route_name, {}).items()}
    with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as cleanup:
        directory = Path(temporary)
        try:
            cluster = Cluster(binaries, table.nodes, config, directory, cleanup)
            route = ROUTES[route_name](cluster, directory, cleanup)
            return table.run(Round(fault, route_name, route, cluster, clients, directory, cleanup))
        except Exception:
            for log in sorted(directory.glob("*.log")):
                show(log.name, log.read_text().splitlines())
            raise


if __name__ == "__main__":
    sys.exit(main())
