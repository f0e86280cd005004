"""Measures atomic writes to one hot key with redis-benchmark, on a new three-node cluster.

Prints a Markdown table, and exits with 1 if a target is missed.
"""

import argparse
import csv
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from capacity.cluster import cluster
from capacity.report import HEADER, BenchmarkError, Result
from capacity.resp import Connection

CONNECTIONS = 50
ROUNDS = 3
INCR_RATIO_MIN = 0.7
RUN_SECONDS_MAX = 300
# Reads and then writes, so the final count is exact only if no two attempts saw the same count.
RATE_LIMITER = """
local count = tonumber(redis.call('GET', KEYS[1]) or 0) + 1
redis.call('SET', KEYS[1], count, 'EX', 3600)
return count <= tonumber(ARGV[1])
"""

# Whether the target was met, what was measured, and details.
Measurement = tuple[bool, str, str]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--holdfastd", required=True, help="the server to measure")
    parser.add_argument("--directory", help="where to keep the nodes' data; use a real disk, since writes are synced")
    parser.add_argument("--requests", type=int, default=30_000, help="requests per run (default: %(default)s)")
    options = parser.parse_args()
    if options.requests < CONNECTIONS:
        parser.error(f"--requests is {options.requests}; use at least {CONNECTIONS}")
    if not shutil.which("redis-benchmark"):
        parser.error("redis-benchmark is not on the PATH; install Debian's redis-tools")

    try:
        with cluster(options, {}, nodes=3) as nodes:
            ports = [node.resp_port for node in sorted(nodes, key=lambda node: -node.metric("is_leader"))]
            return 0 if run_workloads(ports, options.requests) else 1
    except BenchmarkError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1


def run_workloads(ports: Sequence[int], requests: int) -> bool:
    """Prints a row per workload, and returns whether all met their targets. The leader's port is the first."""
    leader, follower = ports[:2]
    exact = "exact, no errors"
    fast = f"{exact}, at least {INCR_RATIO_MIN:.0%} of SET"
    print(HEADER)
    met = [
        report("INCR on the leader", fast, lambda: incr_against_set(leader, requests)),
        report("INCR on a follower", fast, lambda: incr_against_set(follower, requests)),
        report("Rate limiter on the leader", exact, lambda: rate_limiter([leader], requests)),
        report("Rate limiter on a follower", exact, lambda: rate_limiter([follower], requests)),
        report("Rate limiter on three nodes", exact, lambda: rate_limiter(ports, requests)),
        report("`-t set,get,incr,mset` on a follower", "completes", lambda: standard_tests(follower, requests)),
    ]
    return all(met)


def report(workload: str, target: str, measure: Callable[[], Measurement]) -> bool:
    try:
        is_met, measured, detail = measure()
    except BenchmarkError as error:
        is_met, measured, detail = False, "failed", str(error)
    print(Result(workload, measured, target, is_met, detail).row(), flush=True)
    return is_met


def incr_against_set(port: int, requests: int) -> Measurement:
    counter = f"counter:{port}"
    set_rates: list[float] = []
    incr_rates: list[float] = []
    # Alternating runs expose both commands to the same drift of the machine.
    for _ in range(ROUNDS):
        set_rates += load(port, CONNECTIONS, requests, "SET", "plain", "1").values()
        incr_rates += load(port, CONNECTIONS, requests, "INCR", counter).values()
    set_rate, incr_rate = statistics.median(set_rates), statistics.median(incr_rates)
    counted, sent = count(port, counter), ROUNDS * requests
    return (
        counted == sent and incr_rate >= INCR_RATIO_MIN * set_rate,
        f"{incr_rate:,.0f}/s, {incr_rate / set_rate:.0%} of SET",
        f"SET {set_rate:,.0f}/s; medians of {ROUNDS} runs; counted {counted:,} of {sent:,}",
    )


def rate_limiter(ports: Sequence[int], requests: int) -> Measurement:
    key = f"limiter:{ports}"
    share = requests // len(ports)

    def run(index: int) -> float:
        connections = len(range(index, CONNECTIONS, len(ports)))
        [rate] = load(ports[index], connections, share, "EVAL", RATE_LIMITER, "1", key, str(requests // 2)).values()
        return rate

    start = time.monotonic()
    with ThreadPoolExecutor(len(ports)) as pool:
        rates = list(pool.map(run, range(len(ports))))
    seconds = time.monotonic() - start
    counted, sent = count(ports[0], key), share * len(ports)
    by_node = "; by node " + ", ".join(f"{rate:,.0f}/s" for rate in rates) if len(ports) > 1 else ""
    return counted == sent, f"{sent / seconds:,.0f}/s", f"counted {counted:,} of {sent:,}{by_node}"


def standard_tests(port: int, requests: int) -> Measurement:
    rates = load(port, CONNECTIONS, requests, "-t", "set,get,incr,mset")
    return (
        len(rates) == 4,
        f"{len(rates)} of 4 tests",
        ", ".join(f"{name} {rate:,.0f}/s" for name, rate in rates.items()),
    )


def load(port: int, connections: int, requests: int, *arguments: str) -> dict[str, float]:
    """Returns the requests per second of each test. redis-benchmark exits at the first error reply."""
    command = ["redis-benchmark", "-h", "127.0.0.1", "-p", str(port), "-c", str(connections), "-n", str(requests)]
    try:
        result = subprocess.run(
            [*command, "--csv", *arguments], capture_output=True, text=True, timeout=RUN_SECONDS_MAX
        )
    except subprocess.TimeoutExpired:
        raise BenchmarkError(f"redis-benchmark did not finish in {RUN_SECONDS_MAX} s") from None
    if result.returncode != 0:
        raise BenchmarkError(f"redis-benchmark exited with {result.returncode}: {result.stderr[-200:]}")
    return {row["test"]: float(row["rps"]) for row in csv.DictReader(result.stdout.splitlines())}


def count(port: int, key: str) -> int:
    # A write sees every acknowledged write, whereas a GET on another node may lag.
    with Connection(port) as connection:
        reply = connection.call(b"INCRBY", key.encode(), b"0")
    if not isinstance(reply, int):
        raise BenchmarkError(f"reading {key} gave {reply!r}")
    return reply


if __name__ == "__main__":
    sys.exit(main())
