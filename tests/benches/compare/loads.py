"""Fills servers, and drives them with valkey-benchmark, wrk and `holdfast bench`."""

import csv
import json
import os
import re
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from harness.holdfast import Holdfast
from harness.process import Service, copy_environment, program
from harness.report import BenchmarkError
from harness.resp import Connection
from harness.valkey import has_valkey, resp_program

from .rounds import Sample
from .settings import TTL_SECONDS, VALUE_BYTES

CONNECTIONS = 50
CALLERS = 256
# The load tool replaces the placeholder with 12 digits.
RANDOM_KEY = b"key:__rand_int__"
# `holdfast bench` appends 8 digits, which gives the same keys.
LIBRARY_PREFIX = "key:0000"
TOOL_SECONDS_MAX = 300

_FILL_CONNECTIONS = 16
_FILL_PIPELINE = 100
_PILOT_PIPELINES = 1_000
_MILLISECONDS = {"us": 0.001, "ms": 1.0, "s": 1000.0}

Words = Sequence[bytes]


def key(index: int) -> bytes:
    return b"key:%012d" % index


def fill(service: Service, keys: int) -> None:
    """Stores a different random value with a TTL under each key."""

    def write(share: int) -> None:
        indexes = range(share, keys, _FILL_CONNECTIONS)
        with Connection(service.port) as connection:
            for start in range(0, len(indexes), _FILL_PIPELINE):
                sets = [_set(key(index), has_ttl=True) for index in indexes[start : start + _FILL_PIPELINE]]
                for reply in connection.pipeline(sets):
                    if reply != b"OK":
                        raise BenchmarkError(f"filling {service.name} failed: SET gave {reply!r}")

    with ThreadPoolExecutor(_FILL_CONNECTIONS) as pool:
        list(pool.map(write, range(_FILL_CONNECTIONS)))


def commands(
    service: Service, words: Words, *, pipeline: int, keys: int, seconds: int, connections: int = CONNECTIONS
) -> Sample:
    """Sends one command, or one sequence of commands, for `seconds`."""
    options = ["-c", connections, "-P", pipeline, "-r", keys]
    if has_valkey():
        [row] = resp_benchmark(service.port, [*options, "--duration", seconds, "--"], words)
        return Sample(float(row["rps"]), seconds, float(row["p99_latency_ms"]))
    # redis-benchmark takes only a count, which a short run estimates.
    [pilot] = resp_benchmark(service.port, [*options, "-n", _PILOT_PIPELINES * pipeline], words)
    requests = max(connections * pipeline, int(float(pilot["rps"]) * seconds))
    [row] = resp_benchmark(service.port, [*options, "-n", requests], words)
    rate = float(row["rps"])
    return Sample(rate, (requests + _PILOT_PIPELINES * pipeline) / rate, float(row["p99_latency_ms"]))


def sets(
    service: Service, *, pipeline: int, keys: int, seconds: int, connections: int = CONNECTIONS, has_ttl: bool = True
) -> Sample:
    """Sends pipelines of SETs. Valkey's end with WAITAOF, so that it too waits for the fsync of a quorum."""
    if not has_valkey():
        words = _set(RANDOM_KEY, has_ttl)
        return commands(service, words, pipeline=pipeline, keys=keys, seconds=seconds, connections=connections)
    sequence = [_set(RANDOM_KEY, has_ttl) for _ in range(pipeline)]
    waits = not isinstance(service, Holdfast)
    if waits:
        sequence.append([b"WAITAOF", b"1", b"1", b"0"])
    words = [word for command in sequence for word in (b";", *command)][1:]
    sample = commands(service, words, pipeline=1, keys=keys, seconds=seconds, connections=connections)
    # The tool counts WAITAOF as a request, and times a pipeline only until its first reply.
    return replace(sample, rate=sample.rate * pipeline / len(sequence), p99_ms=None if waits else sample.p99_ms)


def resp_benchmark(port: int, options: Sequence[object], words: Words = ()) -> list[dict[str, str]]:
    """Returns a row per test. The tool fails at the first error reply."""
    output = run_tool([resp_program("benchmark"), "-h", "127.0.0.1", "-p", port, "--csv", *options, *words])
    # A row starts with the command, whose random value may break the CSV.
    header, _, rows = output.partition("\n")
    columns = next(csv.reader([header]))
    found = re.findall(r'(?s)"(.*?)"((?:,"[\d.]+"){7})\n', rows)
    if not found:
        raise BenchmarkError(f"the load tool printed no result: {output[-200:]!r}")
    return [dict(zip(columns, [test, *re.findall(r"[\d.]+", cells)], strict=True)) for test, cells in found]


def wrk(port: int, path: str, seconds: int) -> Sample:
    url = f"http://127.0.0.1:{port}{path}"
    output = run_tool([program("wrk"), "-t", 1, "-c", CONNECTIONS, "-d", seconds, "--latency", url])
    rate, p99 = re.search(r"Requests/sec:\s+(\S+)", output), re.search(r" 99%\s+([\d.]+)(us|ms|s)", output)
    if not rate or not p99 or not float(rate[1]) or re.search("Non-2xx|Socket errors", output):
        raise BenchmarkError(f"requests of wrk failed: {output[-200:]}")
    return Sample(float(rate[1]), seconds, float(p99[1]) * _MILLISECONDS[p99[2]])


def library(cluster: Holdfast, work: str, *, prefix: str, keys: int, seconds: int, region: str = "") -> Sample:
    """Runs the build's own `holdfast bench`, which measures the nodes' CPU without its fill and warm-up."""
    command: list[object] = [cluster.build.cli, "-e", f"127.0.0.1:{cluster.leader.client_port}", "bench", work]
    command += ["-c", CALLERS, "-d", f"{seconds}s", "--keys", keys, "--prefix", prefix, "--value-bytes", VALUE_BYTES]
    command += ["--region", region] if region else []
    result = json.loads(run_tool([*command, "--pid", ",".join(map(str, cluster.pids)), "-o", "json"]))
    if result["failed"] or not result["calls"]:
        raise BenchmarkError(f"{result['failed']} calls of `holdfast bench {work}` failed: {result['error']}")
    # Earlier builds do not count forwarded writes.
    forwarded = None if result.get("forwarded") is None else 100 * result["forwarded"] / result["calls"]
    return Sample(result["per_second"], seconds, result["p99_us"] / 1000, result["cpu_us"], forwarded)


def run_tool(command: Sequence[object]) -> str:
    """Returns the standard output of a program that must succeed."""
    words = [word if isinstance(word, bytes) else str(word) for word in command]
    name = os.path.basename(str(command[0]))
    # The user's own cluster, token and certificates must not apply.
    environment = copy_environment(without_prefixes=("HOLDFAST_",))
    try:
        result = subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, env=environment, timeout=TOOL_SECONDS_MAX
        )
    except subprocess.TimeoutExpired:
        raise BenchmarkError(f"{name} did not finish in {TOOL_SECONDS_MAX} s") from None
    if result.returncode != 0:
        raise BenchmarkError(f"{name} exited with {result.returncode}: {result.stderr[-200:].decode(errors='replace')}")
    return result.stdout.decode(errors="replace")


def _set(name: bytes, has_ttl: bool) -> list[bytes]:
    # A command-line argument cannot hold NUL.
    value = os.urandom(VALUE_BYTES).replace(b"\0", b"\1")
    return [b"SET", name, value, *([b"EX", b"%d" % TTL_SECONDS] if has_ttl else [])]
