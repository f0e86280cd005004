"""redis-py's client-side cache, with writes through another node and a leader that dies."""

import time
from contextlib import suppress
from pathlib import Path

import redis
from harness.holdfast import cluster, under_test
from redis.cache import CacheConfig

WAIT_SECONDS = 60


def until_local_hit(reader: redis.Redis, observer: redis.Redis, expected: bytes) -> None:
    """Waits until a read returns `expected` without reaching the node, which `observer` is connected to."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        hits = observer.info("stats")["keyspace_hits"]
        value = reader.get("flag")
        if value == expected and observer.info("stats")["keyspace_hits"] == hits:
            return
        assert time.monotonic() < deadline, f"the value is {value!r}, and no local hit of {expected!r}"
        time.sleep(0.005)


def set_after_election(writer: redis.Redis, value: bytes) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with suppress(redis.RedisError):
            writer.set("flag", value)
            return
    raise TimeoutError("no new leader accepted the write")


def test_cache_follows_writes_across_nodes_and_a_leader_kill(tmp_path: Path) -> None:
    with cluster(under_test(), tmp_path, {}, nodes=3) as nodes:
        near, far, leader = sorted(nodes, key=lambda node: node.metric("is_leader"))
        with (
            redis.Redis("127.0.0.1", near.resp_port, protocol=3, cache_config=CacheConfig()) as reader,
            redis.Redis("127.0.0.1", near.resp_port) as observer,
            redis.Redis("127.0.0.1", far.resp_port) as writer,
        ):
            for value in (b"own %d" % number for number in range(10)):
                reader.set("flag", value)
                assert reader.get("flag") == value
                until_local_hit(reader, observer, value)

            writer.set("flag", b"old leader")
            until_local_hit(reader, observer, b"old leader")

            leader.process.kill()
            set_after_election(writer, b"new leader")
            until_local_hit(reader, observer, b"new leader")
