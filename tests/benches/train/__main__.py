"""Runs each load briefly on the holdfastd in a directory. The compiler optimizes code that no load reaches for size."""

import sys
import time
from pathlib import Path

from compare import loads
from compare.parts.atomic import RATE_LIMITER
from compare.peers import ORIGIN_BODY
from compare.waves import driver
from compare.waves.rows import UPSTREAM_PREFIX, Layout, rows
from compare.waves.workloads import HttpGets, LibraryGets, ProxyGets, Workload
from harness import holdfast
from harness.holdfast import Build, Holdfast, Node
from harness.origin import Origin
from harness.report import BenchmarkError, progress
from harness.resp import Command, Connection, Failure

KEYS = 5_000
SECONDS_PER_LOAD = 2
REFRESHED_PREFIX = "due:"


def main(directory: Path) -> None:
    build = Build("Holdfast", directory)
    with Origin(ORIGIN_BODY.encode).in_thread() as origin:
        config = {
            "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin.port}"}}},
            "proxies": {"api": {"upstream": "origin"}},
            "policy_defaults": {"ttl": "1h"},
            "policies": [
                {"match": f"{UPSTREAM_PREFIX}*", "upstream": "origin"},
                {"match": f"{REFRESHED_PREFIX}*", "upstream": "origin", "ttl": "2s"},
            ],
        }
        with holdfast.running(directory, build, config, shards=2) as cluster:
            for number, row in enumerate(row for row in rows(KEYS).values() if row.layout is not Layout.COLD):
                progress(row.title)
                # Nodes take turns, so that both leaders and followers serve requests.
                send_waves(cluster, cluster.servers[number % len(cluster.servers)], row.workload)
            for work in ("get", "linearizable", "set", "mixed"):
                loads.library(cluster, work, prefix="lib:", keys=KEYS, seconds=SECONDS_PER_LOAD)
            send_other_commands(cluster.leader)
            loads.library(cluster, "get", prefix=REFRESHED_PREFIX, keys=KEYS // 5, seconds=3 * SECONDS_PER_LOAD)
    with holdfast.running(directory, build, {"memory": {"max_bytes": "8MiB"}}, nodes=1) as cluster:
        send_waves(cluster, cluster.leader, rows(KEYS)["cold"].workload)


def send_waves(cluster: Holdfast, node: Node, workload: Workload) -> None:
    if isinstance(workload, LibraryGets):
        loads.library(cluster, "get", prefix=workload.keys.prefix, keys=KEYS, seconds=SECONDS_PER_LOAD)
        return
    port = fill_port = node.proxy_port if isinstance(workload, ProxyGets) else node.resp_port
    if isinstance(workload, HttpGets) and not isinstance(workload, ProxyGets):
        port = node.client_port
    driver.fill(cluster, fill_port, workload)
    with driver.connect(cluster, port, workload) as load:
        deadline = time.monotonic() + SECONDS_PER_LOAD
        while time.monotonic() < deadline:
            load.send(load.prepare())


def send_other_commands(node: Node) -> None:
    with Connection(node.resp_port) as connection:
        for number in range(KEYS // 10):
            key = b"other:%d" % number
            commands: list[Command] = [
                [b"INCR", key],
                [b"EXPIRE", key, b"1"],
                [b"TTL", key],
                [b"EVAL", RATE_LIMITER, b"1", key, b"10"],
                [b"DEL", key],
                [b"GET", key],
                [b"HSET", key, b"field", b"value"],
                [b"HGETALL", key],
                [b"PEXPIRE", key, b"500"],
                [b"SCAN", b"0"],
            ]
            for command, reply in zip(commands, connection.pipeline(commands), strict=True):
                if isinstance(reply, Failure):
                    raise BenchmarkError(f"{bytes(command[0]).decode()} failed: {reply.message}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("Usage: python3 -m train DIRECTORY, which holds holdfast and holdfastd")
    try:
        main(Path(sys.argv[1]).resolve())
    except BenchmarkError as error:
        sys.exit(str(error))
