"""INCR and a scripted rate limiter on one hot key. A wrong final count is an error."""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from harness import holdfast
from harness.report import BenchmarkError
from harness.resp import Connection

from ..comparison import Comparison, Target
from ..loads import CONNECTIONS, resp_benchmark
from ..rounds import Sample, alternate, charged
from ..settings import HOLDFAST, Settings

REQUESTS_PER_SECOND = 5_000
# Reads and then writes, so the final count is exact only if no two attempts saw the same count.
RATE_LIMITER = b"""
local count = tonumber(redis.call('GET', KEYS[1]) or 0) + 1
redis.call('SET', KEYS[1], count, 'EX', 3600)
return count <= tonumber(ARGV[1])
"""


def run(settings: Settings, report: Comparison) -> None:
    # Runs have a fixed number of requests, so that the count can be checked.
    requests = REQUESTS_PER_SECOND * settings.seconds
    with holdfast.running(settings.directory, settings.builds[0], {}) as cluster:
        followers = [node.resp_port for node in cluster.servers if node is not cluster.leader]
        places = {"the leader": [cluster.port], "a follower": followers[:1], "three nodes": [cluster.port, *followers]}
        for place, ports in places.items():
            if len(ports) == 1:
                sides = {
                    HOLDFAST: charged(cluster, partial(counted, ports, requests, [b"INCR", b"counter"])),
                    "SET": charged(cluster, partial(send, ports, requests, [b"SET", b"plain", b"1"])),
                }
                title = f"INCR on {place}"
                report.compare(title, alternate(title, sides, settings.rounds), "SET", Target(0.7))
            words = [b"EVAL", RATE_LIMITER, b"1", b"counter", b"%d" % (requests // 2)]
            sides = {HOLDFAST: charged(cluster, partial(counted, ports, requests, words))}
            title = f"Rate limiter on {place}"
            report.compare(title, alternate(title, sides, settings.rounds), None, None)
    report.loads_section(
        "One hot key",
        f"{CONNECTIONS} connections write one key. The rate limiter is a Lua script that reads it first.",
    )


def counted(ports: Sequence[int], requests: int, words: Sequence[bytes]) -> Sample:
    """Sends a command that adds one to `counter`."""
    before = count(ports[0])
    sample = send(ports, requests, words)
    added, sent = count(ports[0]) - before, requests // len(ports) * len(ports)
    if added != sent:
        raise BenchmarkError(f"counted {added:,} of {sent:,} requests")
    return sample


def send(ports: Sequence[int], requests: int, words: Sequence[bytes]) -> Sample:
    """Divides the connections and requests among the ports."""
    share = requests // len(ports)

    def run_on(index: int) -> float:
        connections = len(range(index, CONNECTIONS, len(ports)))
        [row] = resp_benchmark(ports[index], ["-c", connections, "-n", share], words)
        return float(row["p99_latency_ms"])

    started = time.monotonic()
    with ThreadPoolExecutor(len(ports)) as pool:
        p99_ms = max(pool.map(run_on, range(len(ports))))
    seconds = time.monotonic() - started
    return Sample(share * len(ports) / seconds, seconds, p99_ms)


def count(port: int) -> int:
    # A write sees every acknowledged write, whereas a GET on another node may lag.
    with Connection(port) as connection:
        reply = connection.call(b"INCRBY", b"counter", b"0")
    if not isinstance(reply, int):
        raise BenchmarkError(f"reading the counter gave {reply!r}")
    return reply
