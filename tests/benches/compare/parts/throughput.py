"""Reads and writes beside Valkey and nginx, with all keys in memory and under eviction."""

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from harness import holdfast
from harness.holdfast import Holdfast
from harness.process import Service, request
from harness.report import BenchmarkError
from harness.units import MIB, mib
from harness.valkey import has_valkey, info

from .. import loads, peers
from ..comparison import Comparison, Target
from ..loads import CALLERS, LIBRARY_PREFIX, RANDOM_KEY
from ..rounds import Load, Sample, alternate, charged, wait_until_quiet
from ..settings import MEMORY_BYTES, TTL_SECONDS, VALUE_BYTES, Settings

EVICTION_MEMORY_BYTES_MIN = 8 * MIB
# `holdfast bench get` writes all of its keys before each run.
LIBRARY_READ_KEYS = 10_000
NEW_KEYS = 10**8
# With CALLERS / 8 commands per pipeline, Valkey has as many in flight as the library.
PIPELINED_CONNECTIONS = 8
GET = [b"GET", RANDOM_KEY]
MGET = [b"MGET", *[RANDOM_KEY] * 10]
INCR = [b"INCR", b"counter:__rand_int__"]


class Contest:
    """The Holdfast builds and Valkey, filled with the same keys."""

    def __init__(
        self, settings: Settings, report: Comparison, stack: ExitStack, keys: int, max_bytes: int, *, evicts: bool
    ) -> None:
        self.settings, self.report, self.keys = settings, report, keys
        config = {"memory": {"max_bytes": f"{max_bytes}B"}}
        self.clusters = [
            stack.enter_context(holdfast.running(settings.directory, build, config)) for build in settings.builds
        ]
        self.valkey = None
        if settings.has_peers:
            self.valkey = stack.enter_context(peers.replicated_valkey(settings, max_bytes if evicts else 0))
        for service in [*self.clusters, *([self.valkey] if self.valkey else [])]:
            loads.fill(service, keys)
            wait_until_quiet(service)

    def measure(
        self,
        title: str,
        target: Target | None,
        ours: Callable[[Holdfast], Sample],
        theirs: Callable[[Service], Sample] | None,
        peer: Service | None = None,
        cpu_target: Target | None = None,
    ) -> None:
        """Runs `ours` on each build, and `theirs` on the peer, which is Valkey by default."""
        peer = (peer or self.valkey) if theirs else None
        sides = {cluster.name: charged(cluster, partial(ours, cluster)) for cluster in self.clusters}
        if peer and theirs:
            sides[peer.name] = charged(peer, partial(theirs, peer))
        results = alternate(title, sides, self.settings.rounds)
        self.report.compare(title, results, peer.name if peer else None, target, cpu_target)

    def commands(self, words: loads.Words, pipeline: int) -> Callable[[Service], Sample]:
        return partial(loads.commands, words=words, pipeline=pipeline, keys=self.keys, seconds=self.settings.seconds)

    def sets(self, pipeline: int) -> Callable[[Service], Sample]:
        return partial(loads.sets, pipeline=pipeline, keys=self.keys, seconds=self.settings.seconds)


def in_memory(settings: Settings, report: Comparison) -> None:
    with ExitStack() as stack:
        contest = Contest(settings, report, stack, settings.keys, MEMORY_BYTES, evicts=False)
        # Writes come last, so that their compactions do not slow the reads.
        _resp_reads(contest)
        _rest_reads(contest)
        _library_reads(contest)
        _resp_writes(contest)
        _library_writes(contest)
        node = contest.clusters[0].leader
        buffers = sum(node.metric("memory_budget_bytes", name) for name in ("write_buffers", "write_behind"))
    data = settings.keys * (len(loads.key(0)) + VALUE_BYTES)
    report.loads_section(
        "All keys in memory",
        f"{settings.keys:,} keys and their values take {mib(data)}. A node's write buffers hold {mib(buffers)}.\n"
        f"{_durability()}",
    )


def with_eviction(settings: Settings, report: Comparison) -> None:
    keys = max(1, settings.keys // 2)
    max_bytes = max(EVICTION_MEMORY_BYTES_MIN, keys * VALUE_BYTES // 2)
    with ExitStack() as stack:
        contest = Contest(settings, report, stack, keys, max_bytes, evicts=True)
        for title, load in [
            ("RESP GET under eviction, pipeline 16", contest.commands(GET, 16)),
            ("RESP SET under eviction, pipeline 1", contest.sets(1)),
            ("RESP SET under eviction, pipeline 16", contest.sets(16)),
        ]:
            contest.measure(title, None, partial(_with_invalidation, load), load)
        if not all(cluster.leader.metric("memory_misses_total") for cluster in contest.clusters):
            raise BenchmarkError(f"all of {keys:,} keys fit in {mib(max_bytes)}; raise --keys")
    report.loads_section(
        "Eviction and an invalidation in force",
        f"Each server has {mib(max_bytes)} for the entries of {keys:,} keys, whose values take "
        f"{mib(keys * VALUE_BYTES)}.\nHoldfast reads an evicted value from disk, whereas the other server "
        f"responds with a miss.\n{_durability()}",
    )


def _resp_reads(contest: Contest) -> None:
    for title, target, words, pipeline in [
        ("RESP GET, pipeline 1", Target(1.0), GET, 1),
        ("RESP GET, pipeline 16", Target(1.15), GET, 16),
        ("RESP MGET of 10, pipeline 16", Target(1.25), MGET, 16),
    ]:
        load = partial(_without_misses, contest.commands(words, pipeline))
        contest.measure(title, target, load, load)


def _rest_reads(contest: Contest) -> None:
    settings, path = contest.settings, f"/v1/kv/{loads.key(0).decode()}"
    with ExitStack() as stack:
        nginx = None
        if settings.has_peers:
            # The origin stops once the value is cached, so a miss fails the run.
            with peers.nginx_origin(settings) as origin:
                cache = peers.nginx_cache(settings, origin.port, TTL_SECONDS, keep_files_open=True)
                nginx = stack.enter_context(cache)
                request(nginx.port, "GET", path)
        contest.measure(
            "REST GET",
            Target(0.95),
            lambda cluster: loads.wrk(cluster.leader.client_port, path, settings.seconds),
            lambda cache: loads.wrk(cache.port, path, settings.seconds),
            nginx,
        )


def _library_reads(contest: Contest) -> None:
    keys, seconds = min(contest.keys, LIBRARY_READ_KEYS), contest.settings.seconds
    ours = partial(loads.library, prefix="library/", keys=keys, seconds=seconds)
    theirs = partial(
        loads.commands,
        words=GET,
        pipeline=CALLERS // PIPELINED_CONNECTIONS,
        connections=PIPELINED_CONNECTIONS,
        keys=keys,
        seconds=seconds,
    )
    get, cpu_target = partial(ours, work="get"), Target(1.2, is_upper=True)
    contest.measure("Library Get", Target(0.7), get, partial(_without_misses, theirs), cpu_target=cpu_target)
    if contest.valkey:
        contest.measure("Library Get, linearizable", None, partial(ours, work="linearizable"), None)


def _resp_writes(contest: Contest) -> None:
    for pipeline, target in [(1, Target(1.2)), (16, Target(0.85))]:
        load = contest.sets(pipeline)
        contest.measure(f"RESP SET, pipeline {pipeline}", target if has_valkey() else None, load, load)


def _library_writes(contest: Contest) -> None:
    settings, report = contest.settings, contest.report
    run = partial(loads.library, work="set", seconds=settings.seconds)
    overwrite = partial(run, prefix=LIBRARY_PREFIX, keys=contest.keys)

    def insert(cluster: Holdfast) -> Sample:
        # The callers have fixed seeds, so each run needs its own prefix.
        return run(cluster, prefix=f"{os.urandom(4).hex()[:7]}/", keys=NEW_KEYS)

    sides: dict[str, Load] = {}
    for cluster in contest.clusters:
        sides[cluster.name] = charged(cluster, partial(overwrite, cluster))
        sides[f"{cluster.name}, new keys"] = charged(cluster, partial(insert, cluster))
    if valkey := contest.valkey:
        pipelined = partial(
            loads.sets,
            valkey,
            pipeline=CALLERS // PIPELINED_CONNECTIONS,
            connections=PIPELINED_CONNECTIONS,
            keys=contest.keys,
            seconds=settings.seconds,
            has_ttl=False,
        )
        sides[valkey.name] = charged(valkey, pipelined)
    results = alternate("Library Set", sides, settings.rounds)
    inserts = {cluster.name: results.pop(f"{cluster.name}, new keys") for cluster in contest.clusters}
    targets = (Target(0.85), Target(1.7, is_upper=True)) if has_valkey() else (None, None)
    report.compare("Library Set", results, valkey.name if valkey else None, *targets)
    report.compare("Library Set of new keys", inserts, None, None)
    pairs = [(inserts[name], results[name]) for name in inserts]
    report.rate_target("Library Set of new keys, against overwrites", pairs, Target(0.8))


def _without_misses(load: Callable[[Service], Sample], service: Service) -> Sample:
    before = int(info(service.port, "keyspace_misses") or 0)
    sample = load(service)
    if misses := int(info(service.port, "keyspace_misses") or 0) - before:
        raise BenchmarkError(f"{misses:,} reads found no value")
    return sample


def _with_invalidation(load: Callable[[Service], Sample], cluster: Holdfast) -> Sample:
    """Makes sure that the leader checks entries against an invalidation during the whole run."""
    node = cluster.leader
    if not node.metric("barriers"):
        loads.run_tool([cluster.build.cli, "-e", f"127.0.0.1:{node.client_port}", "invalidate", "--tag", "other"])
    sample = load(cluster)
    if not node.metric("barriers"):
        raise BenchmarkError("the invalidation was retired during the run; lower --seconds")
    return sample


def _durability() -> str:
    if has_valkey():
        return "Valkey's writes end with `WAITAOF 1 1 0`."
    return "**Redis's writes wait only for the primary's fsync**, which favours it: this run had no `WAITAOF`."
