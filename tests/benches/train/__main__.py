"""Runs each load briefly on the holdfastd in a directory. The compiler optimizes code that no load reaches for size.

A load's seconds are its weight in the profile. No load is one that `make bench` measures: keys, sizes, headers,
concurrency and mixes all differ. The training needs only Python's standard library.
"""

import argparse
import importlib.util
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from compare.loads import run_tool
from compare.waves.workloads import Exchange
from harness import holdfast
from harness.holdfast import Build
from harness.process import scratch
from harness.report import BenchmarkError, progress
from harness.tls import Credentials
from harness.units import positive

from . import grpc, redis, web
from .data import BACKED, EXPIRING, PROFILES, SESSIONS, Names
from .session import GRPC, MULTIPLEXED_GRPC, PROXY, REDIS, REST, Session

FILL_PIPELINE = 25
# Their values exceed the memory of `small_node`.
ARCHIVE = Names(b"archive/%d", 8_000)


def main(directory: Path, scale: float) -> None:
    build = Build("Holdfast", directory)
    with scratch(directory) as root, web.Site().in_thread() as origin:
        credentials = Credentials.create(root) if importlib.util.find_spec("_ssl") else None
        if not credentials:
            progress("this Python has no ssl module, so TLS and tokens are not trained")
        config = upstream_config(origin.port)
        for secure, shards in ((None, 1), (credentials, 2)):
            with _session(build, config, secure, scale, shards=shards) as session:
                http_loads(session)
                grpc_loads(session)
                redis_loads(session)
                library_loads(session)
        placement = {"slot_rule": "redis", "replicas": 3}
        with _session(build, config, credentials, scale, nodes=4, shards=5, cluster_keys=placement) as session:
            routed_loads(session)
        with _session(build, {"memory": {"max_bytes": "10MiB"}}, None, scale, nodes=1) as session:
            small_node(session)
        for fallback, secure in (("none", None), ("public", None), ("all", credentials)):
            with _session(build, api_config(origin.port, fallback), secure, scale) as session:
                origin_loads(session)


def upstream_config(origin_port: int) -> dict[str, object]:
    """The timeouts are long, because an instrumented server on a busy machine is slow."""
    base = f"http://127.0.0.1:{origin_port}"
    urls = {"site": base, "catalog": f"{base}/catalog/{{1:path}}"}
    return {
        "upstreams": {name: {"http": {"url": url}, "fetch_timeout": "30s"} for name, url in urls.items()},
        "proxies": {"web": {"upstream": "site"}},
        "policy_defaults": {"ttl": "2h", "hard_timeout": "30s"},
        "policies": [{"match": "catalog/*", "upstream": "catalog"}],
        "limits": {"handshake_timeout": "1min"},
    }


def api_config(origin_port: int, fallback: str) -> dict[str, object]:
    """Returns `upstream_config` with a proxy that also takes writes, callers' credentials and POSTs that are reads."""
    proxy = {"upstream": "site", "fallback": fallback, "allow_writes": True, "per_caller": True}
    proxy |= {"graphql": ["/api/gql"], "post_reads": ["/v2/*"]}
    return upstream_config(origin_port) | {"proxies": {"web": proxy}}


def http_loads(session: Session) -> None:
    session.fill(PROXY, web.every_response())
    session.fill(GRPC, [grpc.get(name) for name in BACKED.all() + EXPIRING.all()])
    session.run("Proxy hits", 9, PROXY, {web.proxy_read: 88, web.proxy_conditional: 10, web.proxy_head: 2})
    session.run("Proxy misses", 1.5, PROXY, {web.proxy_miss: 1, web.proxy_read: 2}, repeats=False)
    session.run("REST reads", 3.5, REST, {web.rest_read: 19, web.rest_absent: 1})
    session.run("REST reads and writes", 1, REST, {web.rest_read: 2, web.rest_write: 1})
    session.reconnect(120, PROXY, web.proxy_read)


def origin_loads(session: Session) -> None:
    """Calls the origin in every way. Its plain hits are few, and only keep their share of the profile."""
    # These responses expire during the other loads.
    session.fill(PROXY, web.every_expiring_response())
    session.run("Small and large misses", 1.5, PROXY, {web.proxy_miss: 3, web.proxy_large_miss: 1}, repeats=False)
    session.run("Unstored responses", 1, PROXY, {web.proxy_unstored: 1})
    session.run("Plain hits", 0.5, PROXY, {web.proxy_hot_read: 1})
    session.run("Hits for each caller", 1, PROXY, {web.proxy_own_read: 1})
    session.run("POSTs that are reads", 1, PROXY, {web.proxy_graphql: 3, web.proxy_post_read: 2})
    session.run("Refreshes", 1, PROXY, {web.proxy_refresh: 1}, repeats=False)
    session.run("Proxied writes", 0.7, PROXY, {web.proxy_write: 1})


def grpc_loads(session: Session) -> None:
    session.run("gRPC reads", 5, GRPC, {grpc.read: 49, grpc.batch_read: 1})
    session.run("Linearizable gRPC reads", 3, GRPC, {grpc.linearizable_read: 9, grpc.read: 1})
    session.run("gRPC writes", 4, GRPC, {grpc.write: 17, grpc.delete: 1, grpc.read: 2})
    session.run("Multiplexed gRPC reads", 3, MULTIPLEXED_GRPC, {grpc.read: 1})
    session.run("Mixed gRPC calls", 2, MULTIPLEXED_GRPC, {grpc.read: 4, grpc.write: 2, grpc.linearizable_read: 1})
    session.run("gRPC misses", 1, MULTIPLEXED_GRPC, {grpc.miss: 1, grpc.read: 1}, repeats=False)
    session.reconnect(30, GRPC, grpc.read)


def redis_loads(session: Session) -> None:
    pipeline = redis.pipeline
    session.run("Redis reads", 3, REDIS, {redis.read: 10, redis.small_read: 9, redis.absent: 1})
    reads = {pipeline(redis.small_read, 40): 5, pipeline(redis.read, 12): 3, pipeline(redis.multiple_read, 6): 2}
    session.run("Pipelines of Redis reads", 3, REDIS, reads)
    session.run("Redis writes", 2, REDIS, {redis.write: 9, redis.read: 1})
    mixed = pipeline(lambda random: random.choice([redis.write, redis.small_read])(random), 30)
    session.run("Pipelines of Redis writes", 3, REDIS, {pipeline(redis.write, 24): 4, mixed: 1})
    session.run("MULTI blocks", 1.5, REDIS, {redis.transaction: 2, pipeline(redis.transaction, 10): 1}, repeats=False)
    session.run("Other Redis commands", 1.5, REDIS, {redis.other_commands: 1}, repeats=False)


def library_loads(session: Session) -> None:
    """Runs the Rust client, which batches its calls in a stream."""
    cluster, credentials = session.cluster, session.credentials
    for work, prefix, callers, size in [
        ("get", "lib/", 180, 140),
        ("get", "catalog/lib/", 90, 600),
        ("linearizable", "lib/", 120, 140),
        ("set", "lib/", 200, 420),
        ("mixed", "lib/", 40, 1_500),
    ]:
        command: list[object] = [cluster.build.cli, "-e", f"127.0.0.1:{cluster.leader.client_port}", "bench", work]
        command += ["-c", callers, "-d", f"{max(100, round(1_200 * session.scale))}ms", "--timeout", "30s"]
        command += ["--keys", 1_500, "--skew", 0.8, "--prefix", prefix, "--value-bytes", size]
        if credentials:
            token = credentials.ca.with_name("token")
            token.write_text(credentials.token)
            command += ["--ca", credentials.ca, "--token-file", token]
        run_tool(command)
    progress("Rust client")


def routed_loads(session: Session) -> None:
    """With placement, each node passes the reads of some keys on."""
    session.run("Routed gRPC reads", 3, MULTIPLEXED_GRPC, {grpc.stored_read: 19, grpc.batch_read: 1})
    session.run("Routed REST reads", 1.5, REST, {web.rest_stored_read: 1})
    session.fill(PROXY, web.every_response())
    session.run("Routed proxy reads", 2.5, PROXY, {web.proxy_read: 1})
    session.run("Routed Redis reads", 2.5, REDIS, {redis.stored_read: 1, redis.pipeline(redis.small_read, 24): 1})
    session.run("Routed Redis writes", 1.5, REDIS, {redis.pipeline(redis.write, 12): 1})


def small_node(session: Session) -> None:
    session.fill(REDIS, _stores(ARCHIVE.all()))
    cold = redis.pipeline(lambda random: redis.get(ARCHIVE.pattern % random.randrange(ARCHIVE.count)), 10)
    session.run("Reads from disk", 2, REDIS, {cold: 9, redis.write: 1})


@contextmanager
def _session(
    build: Build,
    config: Mapping[str, object],
    credentials: Credentials | None,
    scale: float,
    *,
    nodes: int = 3,
    shards: int = 1,
    cluster_keys: Mapping[str, object] | None = None,
) -> Iterator[Session]:
    """Yields a new cluster that holds the plain keys."""
    config = {**config, **(credentials.config() if credentials else {})}
    running = holdfast.running(build.directory, build, config, nodes=nodes, shards=shards, cluster_keys=cluster_keys)
    with running as cluster, ExitStack() as connections:
        session = Session(cluster, credentials, scale, connections)
        session.fill(REDIS, _stores(PROFILES.all() + SESSIONS.all() + redis.FLAGS.all()))
        yield session


def _stores(names: Sequence[bytes]) -> list[Exchange]:
    batches = (names[start : start + FILL_PIPELINE] for start in range(0, len(names), FILL_PIPELINE))
    return [Exchange.join([redis.store(name) for name in batch]) for batch in batches]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="train", description=__doc__)
    parser.add_argument("directory", type=Path, help="holds holdfast and holdfastd, and the nodes' data meanwhile")
    parser.add_argument("--scale", type=positive, default=1.0, help="multiplies each load's duration")
    options = parser.parse_args()
    try:
        main(options.directory.resolve(), options.scale)
    except (BenchmarkError, OSError) as error:
        sys.exit(f"The training failed: {error}")
