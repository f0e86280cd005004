"""redis-py in cluster mode, with the real slot ranges."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import redis

if TYPE_CHECKING:
    from conftest import PlacedCluster

KEYS = [f"py:{number}".encode() for number in range(40)]
SETTLE_SECONDS = 60


def use_cache(client: redis.RedisCluster, value: bytes) -> None:
    for key in KEYS:
        assert client.set(key, value, ex=600)
        assert client.eval("return redis.call('GET', KEYS[1])", 1, key) == value
        assert client.get(key) == value
    pipeline = client.pipeline()
    for key in KEYS:
        pipeline.expire(key, 600)
    assert pipeline.execute() == [True] * len(KEYS)


def agreed_slots(client: redis.RedisCluster) -> object:
    """Reloads the topology, and returns it once all nodes report the same."""
    deadline = time.monotonic() + SETTLE_SECONDS
    while True:
        client.nodes_manager.initialize()
        nodes = client.get_nodes()
        first, *others = (client.cluster_slots(target_nodes=node) for node in nodes)
        masters = {owners["primary"] for owners in first.values()}
        if all(slots == first for slots in others) and masters == {(it.host, it.port) for it in client.get_primaries()}:
            return first
        assert time.monotonic() < deadline, f"the nodes disagree: {first}, {others}"
        time.sleep(0.2)


def test_cache_works_while_replicas_move(placed: "PlacedCluster") -> None:
    with redis.RedisCluster("127.0.0.1", placed.port) as client, ThreadPoolExecutor(1) as pool:
        use_cache(client, b"first")
        removal = pool.submit(placed.remove_master)
        for number in itertools.takewhile(lambda _: not removal.done(), itertools.count()):
            use_cache(client, b"round %d" % number)
        removal.result()
        use_cache(client, b"last")

        # Leaders may still be changing, and a listing is exact only under one slot map.
        before, after = None, agreed_slots(client)
        while before != after:
            listed, size = sorted(client.scan_iter(count=5)), client.dbsize(target_nodes=client.PRIMARIES)
            before, after = after, agreed_slots(client)
        assert (listed, size) == (sorted(KEYS), len(KEYS))
        assert len(client.get_primaries()) > 1
        assert client.flushall()
        assert client.dbsize(target_nodes=client.PRIMARIES) == 0
