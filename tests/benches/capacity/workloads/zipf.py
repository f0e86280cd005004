"""Zipf reads of more upstream data than three nodes have disk for, compared with Valkey's allkeys-lfu."""

import argparse
import itertools
import random
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from statistics import fmean

from harness import valkey
from harness.holdfast import Node, cluster
from harness.origin import Origin
from harness.report import BenchmarkError, Result, describe_errors, progress
from harness.resp import Connection, read_error
from harness.units import AddOption, count, decimal, mib, positive, size, value_size

from ..load import BACKOFF_SECONDS, KEY_PREFIX, Tally, key, value, workers

NODES = 3
READERS_PER_NODE = 2
PIPELINE = 32
EXPONENT = 0.99
# What holdfast_stored_bytes adds to each entry's key and value.
ENTRY_OVERHEAD_BYTES = 64
SAMPLES_MIN = 30
SAMPLE_SECONDS_MAX = 2
PROGRESS_SECONDS = 60
# A slow commit can end after its reader was answered.
COMMIT_WAIT_SECONDS = 10
GROWTH_MAX = 0.10
HIT_RATIO_GAP_MAX = 0.03
# Only Valkey's number of entries matters. This is large enough that changes in its client buffers displace few of them.
VALKEY_VALUE = bytes(900)
# An estimate of an entry's memory. Repeated calls of `resize` correct its error.
VALKEY_ENTRY_BYTES = 1100


@dataclass
class Counters:
    origin: Origin
    reads: Tally = field(default_factory=Tally)
    valkey_misses: Tally = field(default_factory=Tally)


@dataclass(frozen=True)
class Sample:
    """The counters and gauges at one time. `disk` and `rss` have an item per node."""

    seconds: float
    reads: int
    origin_calls: int
    valkey_misses: int
    entries: float
    valkey_entries: int
    disk: list[int]
    rss: list[int]


def add_options(add: AddOption) -> None:
    add("--valkey", default="valkey-server", metavar="PROGRAM", help="the reference server")
    add("--zipf-seconds", type=positive, default=900, metavar="S", help="duration; the first fifth is warm-up")
    add("--zipf-quota", type=size, default="256MiB", metavar="SIZE", help="storage.max_bytes")
    add("--zipf-memory", type=size, default="256MiB", metavar="SIZE", help="memory.limit")
    add("--zipf-data-factor", type=positive, default=10, metavar="N", help="data as a multiple of the quota")
    add("--zipf-value", type=value_size, default="10KB", metavar="SIZE", help="value size")
    add("--zipf-rate", type=count, metavar="N", help="maximum reads per second; unlimited if not set")


def run(options: argparse.Namespace) -> Iterator[Result]:
    keys = max(1, int(options.zipf_data_factor * options.zipf_quota / options.zipf_value))
    cumulative_weights = list(itertools.accumulate(rank**-EXPONENT for rank in range(1, keys + 1)))
    readers = NODES * READERS_PER_NODE
    period = readers * PIPELINE / options.zipf_rate if options.zipf_rate else 0

    with ExitStack() as stack:
        counters = Counters(stack.enter_context(Origin(lambda: value(options.zipf_value)).in_thread()))
        valkey_port = stack.enter_context(valkey.running(options.valkey, options.directory)).port
        if not (version := valkey.info(valkey_port, "valkey_version")):
            raise BenchmarkError("the server reports no valkey_version; set --valkey to a valkey-server")
        sections = config(options, counters.origin.port)
        nodes = stack.enter_context(cluster(options.holdfastd, options.directory, sections, nodes=NODES))

        def read(index: int, stop: threading.Event) -> None:
            rng = random.Random(index)
            with Connection(nodes[index % NODES].resp_port) as holdfast, Connection(valkey_port) as reference:
                while not stop.is_set():
                    due = time.monotonic() + period
                    batch = list(map(key, rng.choices(range(keys), cum_weights=cumulative_weights, k=PIPELINE)))
                    replies = holdfast.pipeline([(b"GET", name) for name in batch])
                    errors = [read_error(reply, options.zipf_value) for reply in replies]
                    for error in errors:
                        counters.reads.record(error)
                    counters.valkey_misses.add(read_through(reference, batch))
                    stop.wait(BACKOFF_SECONDS if any(errors) else due - time.monotonic())

        with workers(readers, read) as stop:
            samples = list(observe(options, nodes, valkey_port, counters, stop))

        steady = [sample for sample in samples if sample.seconds >= options.zipf_seconds / 5]
        yield refusals(options, keys, nodes, counters)
        if len(steady) < 3 or steady[0].reads == steady[-1].reads:
            raise BenchmarkError("too few samples or reads after the warm-up; raise --zipf-seconds")
        yield flatness("disk", [sample.disk for sample in steady], f"quota {mib(options.zipf_quota)}")
        yield flatness("RSS", [sample.rss for sample in steady], f"limit {mib(options.zipf_memory)}")
        yield hit_ratio(steady, version)


def config(options: argparse.Namespace, origin_port: int) -> dict[str, object]:
    return {
        "storage": {"max_bytes": f"{options.zipf_quota}B"},
        "memory": {"limit": f"{options.zipf_memory}B"},
        "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin_port}/{{1}}"}}},
        # No value becomes due during the run, so every origin call is a miss.
        "policies": [{"match": f"{KEY_PREFIX}*", "upstream": "origin", "ttl": "30d"}],
    }


def observe(
    options: argparse.Namespace, nodes: Sequence[Node], valkey_port: int, counters: Counters, stop: threading.Event
) -> Iterator[Sample]:
    """Samples until the run ends, and keeps Valkey at Holdfast's number of entries."""
    entry_bytes = len(key(0)) + options.zipf_value + ENTRY_OVERHEAD_BYTES
    interval = min(SAMPLE_SECONDS_MAX, options.zipf_seconds / SAMPLES_MIN)
    started, reported = time.monotonic(), 0.0
    while not stop.wait(interval) and (seconds := time.monotonic() - started) < options.zipf_seconds:
        entries = fmean(node.metric("stored_bytes") for node in nodes) / entry_bytes
        sample = Sample(
            seconds=seconds,
            reads=counters.reads.successes + counters.reads.failures(),
            origin_calls=counters.origin.calls,
            valkey_misses=counters.valkey_misses.successes,
            entries=entries,
            valkey_entries=resize(valkey_port, entries),
            disk=[node.disk_bytes() for node in nodes],
            rss=[node.memory_bytes("VmRSS") for node in nodes],
        )
        if seconds - reported >= PROGRESS_SECONDS:
            reported = seconds
            progress(
                f"{seconds:.0f} s: {sample.reads:,} reads ({counters.reads.failures():,} failed), "
                f"{sample.origin_calls:,} origin calls (Valkey {sample.valkey_misses:,}), {entries:,.0f} entries, "
                f"disk {mib(max(sample.disk))}, RSS {mib(max(sample.rss))}"
            )
        yield sample


def read_through(connection: Connection, keys: Sequence[bytes]) -> int:
    """Reads the keys from Valkey and stores the missing ones. Returns the number of origin calls that this takes."""
    found = connection.call(b"MGET", *keys)
    if not isinstance(found, list):
        raise BenchmarkError(f"Valkey responded to MGET with {found!r}")
    missing = {name for name, reply in zip(keys, found, strict=True) if reply is None}
    if missing:
        connection.execute(b"MSET", *(word for name in missing for word in (name, VALKEY_VALUE)))
    return len(missing)


def resize(port: int, entries: float) -> int:
    """Sets Valkey's `maxmemory` so that about this many entries fit. Returns its number of entries until now."""
    with Connection(port) as connection:
        held, used = connection.call(b"DBSIZE"), valkey.info(port, "used_memory")
        if not isinstance(held, int) or not used:
            raise BenchmarkError(f"Valkey reported {held!r} entries in {used!r} bytes")
        # The floor leaves room for client buffers while Holdfast is still empty.
        limit = int(used) + (max(entries, 200) - held) * VALKEY_ENTRY_BYTES
        connection.execute(b"CONFIG", b"SET", b"maxmemory", b"%d" % limit)
    return held


def refusals(options: argparse.Namespace, keys: int, nodes: Sequence[Node], counters: Counters) -> Result:
    def commits(outcome: str) -> int:
        return int(sum(node.metric("commits_total", f'outcome="{outcome}"') for node in nodes))

    calls = counters.origin.calls
    deadline = time.monotonic() + COMMIT_WAIT_SECONDS
    while (unstored := calls - commits("stored")) > 0 and time.monotonic() < deadline:
        time.sleep(0.5)
    refused = int(sum(node.metric("flights_refused_total") for node in nodes))
    outcomes = ", ".join(f"{commits(outcome):,} {outcome}" for outcome in ("stored", "unstored", "failed", "fenced"))
    turnover = calls * options.zipf_value / options.zipf_quota
    detail = (
        f"{keys:,} keys of {decimal(options.zipf_value)}, {options.zipf_seconds:g} s. "
        f"{counters.reads.successes:,} reads answered; failed: {describe_errors(counters.reads.errors)}. "
        f"{calls:,} origin calls fetched {turnover:.1f} times the quota; commits: {outcomes}"
    )
    # A run that never filled the quota shows nothing.
    is_met = refused == 0 and unstored <= 0 and not counters.reads.errors and turnover > 1
    return Result("Zipf: refused fetches", f"{refused:,} refused, {unstored:,} not stored", "none", is_met, detail)


def flatness(name: str, samples: Sequence[Sequence[int]], bound: str) -> Result:
    """Compares the mean of the last third with that of the first, on the node that grew most."""
    third = len(samples) // 3
    means = [(fmean(series[:third]), fmean(series[-third:])) for series in zip(*samples, strict=True)]
    first, last = max(means, key=lambda pair: pair[1] / pair[0])
    growth = last / first - 1
    return Result(
        f"Zipf: {name}, first and last third",
        f"{mib(first)}, {mib(last)} ({growth:+.1%})",
        f"flat: at most {GROWTH_MAX:+.0%}",
        growth <= GROWTH_MAX,
        f"All nodes after warm-up: {mib(min(map(min, samples)))} to {mib(max(map(max, samples)))}; {bound}",
    )


def hit_ratio(steady: Sequence[Sample], version: str) -> Result:
    first, last = steady[0], steady[-1]
    reads = last.reads - first.reads
    ratio = 1 - (last.origin_calls - first.origin_calls) / reads
    reference = 1 - (last.valkey_misses - first.valkey_misses) / reads
    return Result(
        "Zipf: hit ratio",
        f"{ratio:.1%}; Valkey {reference:.1%}",
        f"within {HIT_RATIO_GAP_MAX * 100:.0f} points of Valkey",
        ratio >= reference - HIT_RATIO_GAP_MAX,
        f"{reads:,} reads after warm-up, {reads / (last.seconds - first.seconds):,.0f}/s. "
        f"Mean entries: {fmean(sample.entries for sample in steady):,.0f}; "
        f"Valkey {version}, run alongside: {fmean(sample.valkey_entries for sample in steady):,.0f}",
    )
