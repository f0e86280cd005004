"""Runs every client through every fault on every route, and prints the table of docs/failover.md.

A cell passes if the client never goes 5 s without an acknowledged write, and no acknowledged write is lost.
All clients of a route run at once, against a new cluster for each fault. `driver.py` says how to add a client.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import grpc_clients
import network
import redis_clients
import routes
from cluster import FAULTS, Cluster, wait_until
from driver import Client, Driver, Target

CLIENTS = [*grpc_clients.CLIENTS, *redis_clients.CLIENTS]
ROUTES = {**routes.ROUTES, **redis_clients.ROUTES}
PAUSE_MAX_SECONDS = 5
#: Long enough to see a client stall again after it has resumed.
FAULT_SECONDS = 12
WARM_UP_WRITES = 20


@dataclass(frozen=True)
class Cell:
    text: str
    has_failed: bool


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of holdfastd and holdfast")
    names = list(dict.fromkeys(client.name for client in CLIENTS))
    parser.add_argument("--clients", nargs="+", choices=names, default=names)
    parser.add_argument("--routes", nargs="+", choices=ROUTES, default=["direct", "service"])
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    options = parser.parse_args()
    network.enter_namespaces()

    rows: dict[tuple[str, str], list[Cell]] = {}
    for route in options.routes:
        clients = [client for client in CLIENTS if client.name in options.clients and route in client.routes]
        for fault in options.faults if clients else ():
            cells = run_round(options.binaries.resolve(), clients, route, fault)
            print(f"{route}, {fault}:", "; ".join(f"{name} {c.text}" for name, c in cells.items()), file=sys.stderr)
            for name, cell in cells.items():
                rows.setdefault((name, route), []).append(cell)
    if not rows:
        parser.error("none of these clients runs on these routes")

    print("| Client | Route |", " | ".join(fault.capitalize() for fault in options.faults), "|")
    print("|--" * (2 + len(options.faults)) + "|")
    for name, route in sorted(rows, key=lambda row: names.index(row[0])):
        print(f"| {name} | {route} |", " | ".join(cell.text for cell in rows[name, route]), "|")
    return any(cell.has_failed for row in rows.values() for cell in row)


def run_round(binaries: Path, clients: list[Client], route_name: str, fault: str) -> dict[str, Cell]:
    config = {name: value for client in clients for name, value in client.node_config.get(route_name, {}).items()}
    with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as cleanup:
        directory = Path(temporary)
        try:
            cluster = Cluster(binaries, config, directory, cleanup)
            route = ROUTES[route_name](cluster, directory, cleanup)
            drivers = []
            for index, client in enumerate(clients):
                target = Target(route_name, route.grpc, route.redis, f"client-{index}/", binaries)
                drivers.append(Driver(client, target, directory, cleanup))
            for driver in drivers:
                warm_up(driver)
            # Starting the drivers can starve the leader into an election.
            cluster.make_first_node_leader()
            route.before_fault()

            start = time.monotonic()
            FAULTS[fault](cluster)
            time.sleep(FAULT_SECONDS)
            end = time.monotonic()
            exited = [driver for driver in drivers if driver.has_exited()]
            for driver in drivers:
                driver.stop()

            cells = {}
            for driver in drivers:
                cell = cells[driver.client.name] = judge(
                    pause=None if driver in exited else driver.longest_pause(start, end),
                    has_resumed=any(end - PAUSE_MAX_SECONDS < at for at in driver.ack_times),
                    lost=len(cluster.missing(driver.written)),
                    errors=len(driver.errors),
                    excuse=driver.client.impossible.get((route_name, fault)),
                )
                if cell.has_failed:
                    show(driver.client.name, driver.errors + driver.log.read_text().splitlines())
            return cells
        except Exception:
            for log in sorted(directory.glob("*.log")):
                show(log.name, log.read_text().splitlines())
            raise


def warm_up(driver: Driver) -> None:
    wait_until(f"{driver.client.name} writes", lambda: driver.has_exited() or len(driver.ack_times) >= WARM_UP_WRITES)
    assert not driver.has_exited(), f"{driver.client.name} exited before the fault: {driver.errors[-3:]}"


def judge(pause: float | None, has_resumed: bool, lost: int, errors: int, excuse: str | None) -> Cell:
    """`pause` is `None` if the driver exited."""
    if lost:
        return Cell(f"**lost {lost} writes**", has_failed=True)
    if pause is None:
        return Cell("**exited**", has_failed=True)
    text = f"{pause:.1f} s" if has_resumed else "stalled"
    if errors:
        text += f", {errors} failed"
    if pause <= PAUSE_MAX_SECONDS:
        return Cell(text, has_failed=False)
    return Cell(f"{text} ({excuse})", has_failed=False) if excuse else Cell(f"**{text}**", has_failed=True)


def show(title: str, lines: list[str]) -> None:
    print(f"--- {title}", *lines[-15:], sep="\n", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
