"""Measures the CPU of each node for the same load on 3 and on 9 nodes, and the cost of a routed read."""

import argparse
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import TypeAlias

from harness.holdfast import Build, Node
from harness.process import cpu_clock
from harness.report import BenchmarkError, Report, Result
from harness.resp import Command, Connection, Failure

from .cluster import PlacedCluster, fill, key, placed, shard_of, value

KEYS = 2_000
ROUNDS_PER_SECOND = 10
SETS_PER_SECOND = 300
GETS_PER_SECOND = 5_000
PIPELINE = 100
ROUTED_RATIO_MAX = 5
# Longer than a voter must be fit before it is given leadership.
LEADERS_SECONDS = 8

# The commands that each node gets in one round.
Round: TypeAlias = dict[Node, list[Command]]


def run(build: Build, options: argparse.Namespace, report: Report) -> None:
    loads: dict[str, list[str]] = {}
    for nodes in (3, 9):
        with placed(build, options.directory, nodes) as cluster:
            fill(cluster.nodes[0], KEYS)
            time.sleep(LEADERS_SECONDS)
            for title, commands in rounds(cluster).items():
                used = paced(cluster.nodes, commands, options.cpu_seconds)
                loads.setdefault(title, []).append(f"{sum(used) / nodes:.1%} (at most {max(used):.1%})")
            if nodes == 9:
                report.results.append(routed_get(cluster, options.cpu_seconds))
    rows = ([title, *cells] for title, cells in loads.items())
    report.section("CPU per node", "As a share of one core.", ["Load", "3 nodes", "9 nodes"], rows)


def rounds(cluster: PlacedCluster) -> dict[str, Round]:
    by_name = {node.name: node for node in cluster.nodes}
    leaders = [by_name[shard["leader"]] for shard in cluster.status()["per_shard"]]
    choices: dict[str, Callable[[int], Node]] = {
        "to each key's leader": lambda number: leaders[shard_of(key(number))],
        "to any node": lambda number: cluster.nodes[number % len(cluster.nodes)],
    }
    kinds: dict[str, list[Command]] = {
        f"{GETS_PER_SECOND:,} GET/s": [(b"GET", key(it)) for it in range(GETS_PER_SECOND // ROUNDS_PER_SECOND)],
        f"{SETS_PER_SECOND:,} SET/s": [
            (b"SET", key(it), value(it)) for it in range(SETS_PER_SECOND // ROUNDS_PER_SECOND)
        ],
    }
    found: dict[str, Round] = {"Idle": {}}
    for kind, commands in kinds.items():
        for where, choose in choices.items():
            for number, command in enumerate(commands):
                found.setdefault(f"{kind} {where}", {}).setdefault(choose(number), []).append(command)
    return found


def paced(nodes: Sequence[Node], commands: Round, seconds: float) -> list[float]:
    """Sends the round at a fixed rate, and returns the share of a core that each node used."""
    with ExitStack() as stack:
        connections = {node: stack.enter_context(Connection(node.resp_port)) for node in commands}
        before, began = cpu_seconds(nodes), time.monotonic()
        for number in range(1, round(seconds * ROUNDS_PER_SECOND) + 1):
            for node, connection in connections.items():
                send(connection, commands[node])
            time.sleep(max(0, began + number / ROUNDS_PER_SECOND - time.monotonic()))
        took = time.monotonic() - began
        if took > seconds * 1.05:
            raise BenchmarkError(f"{seconds:.0f} s of load took {took:.1f} s, so the machine cannot sustain it")
        return [(now - then) / took for now, then in zip(cpu_seconds(nodes), before, strict=True)]


def routed_get(cluster: PlacedCluster, seconds: float) -> Result:
    """Compares pipelined reads through one node of keys that it holds, and of keys that it does not."""
    node, shards = cluster.nodes[0], cluster.status()["per_shard"]
    idle = sum(paced(cluster.nodes, {}, seconds / 3))
    costs = []
    for is_held in (True, False):
        numbers = (it for it in range(KEYS) if (node.name in shards[shard_of(key(it))]["voters"]) == is_held)
        commands: list[Command] = [(b"GET", key(next(numbers))) for _ in range(PIPELINE)]
        with Connection(node.resp_port) as connection:
            before, began, reads = sum(cpu_seconds(cluster.nodes)), time.monotonic(), 0
            while (took := time.monotonic() - began) < seconds:
                send(connection, commands)
                reads += PIPELINE
            costs.append((sum(cpu_seconds(cluster.nodes)) - before - idle * took) / reads * 1e6)
    local, routed = costs
    title, ratio = "CPU of a routed GET, on both nodes, relative to a local one", routed / local
    detail = f"{routed:.2f} and {local:.2f} µs, in pipelines of {PIPELINE}"
    return Result(title, f"{ratio:.1f}", str(ROUTED_RATIO_MAX), ratio <= ROUTED_RATIO_MAX, detail)


def send(connection: Connection, commands: Sequence[Command]) -> None:
    for reply in connection.pipeline(commands):
        if reply is None or isinstance(reply, Failure):
            raise BenchmarkError(f"{bytes(commands[0][0]).decode()} gave {reply!r}")


def cpu_seconds(nodes: Sequence[Node]) -> list[float]:
    return [cpu_clock(node.process.pid) for node in nodes]
