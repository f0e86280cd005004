"""redis-py's commands, pipelines, transactions, locks and scripts."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio
from redis.exceptions import LockNotOwnedError


@pytest.mark.parametrize("transaction", [True, False])
def test_pipeline_returns_each_reply(client, transaction):
    pipeline = client.pipeline(transaction=transaction)
    pipeline.set("balance", 100).decrby("balance", 10).expire("balance", 600).get("balance").get("no balance")
    assert pipeline.execute() == [True, 90, True, b"90", None]


def test_failed_command_leaves_the_rest_of_the_transaction(client):
    replies = client.pipeline().set("word", "a").incr("word").append("word", "b").execute(raise_on_error=False)
    assert isinstance(replies[1], redis.ResponseError)
    assert client.get("word") == b"ab"


def test_watch_detects_another_writer(client):
    client.set("watched", "first")
    with client.pipeline() as pipeline:
        pipeline.watch("watched")
        client.set("watched", "second")
        pipeline.multi()
        pipeline.set("watched", "third")
        with pytest.raises(redis.WatchError):
            pipeline.execute()
    assert client.get("watched") == b"second"


def test_optimistic_transfers_lose_nothing(client):
    client.mset({"from": 40, "to": 0})

    def transfer(pipeline):
        source, target = map(int, pipeline.mget("from", "to"))
        pipeline.multi()
        pipeline.mset({"from": source - 1, "to": target + 1})

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: client.transaction(transfer, "from", "to"), range(40)))
    assert client.mget("from", "to") == [b"0", b"40"]


def test_lock_excludes_other_holders(client):
    client.set("guarded", 0)

    def increment(_):
        with client.lock("guard", timeout=600, sleep=0.01, blocking_timeout=30):
            client.set("guarded", int(client.get("guarded")) + 1)

    increment(None)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(19)))
    assert client.get("guarded") == b"20"
    assert not client.exists("guard")


def test_only_the_owner_extends_and_releases_a_lock(client):
    lock = client.lock("owned", timeout=600)
    assert lock.acquire(blocking=False)
    assert lock.extend(600)
    assert client.ttl("owned") > 600
    assert lock.reacquire()
    assert 0 < client.ttl("owned") <= 600
    client.set("owned", "another owner")
    with pytest.raises(LockNotOwnedError):
        lock.release()
    assert client.get("owned") == b"another owner"


def test_expire_options(client):
    client.set("expiring", "value")
    assert not client.expire("expiring", 600, xx=True)
    assert client.expire("expiring", 600, nx=True)
    assert not client.expire("expiring", 900, nx=True)
    assert not client.expire("expiring", 300, gt=True)
    assert client.expire("expiring", 300, lt=True)
    assert 0 < client.ttl("expiring") <= 300


def test_scan_iter_finds_every_key(client):
    keys = {b"scanned:%d" % number for number in range(100)}
    client.mset(dict.fromkeys(keys, 1))
    assert set(client.scan_iter("scanned:*")) == keys


def test_script_is_loaded_again_after_a_flush(client):
    add = client.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1])")
    assert add(["scripted"], [2]) == 2
    client.script_flush()
    assert add(["scripted"], [3]) == 5
    pipeline = client.pipeline()
    add(["scripted"], [4], client=pipeline)
    assert pipeline.get("scripted").execute() == [9, b"9"]


def test_databases_are_separate(client, url):
    other = redis.from_url(f"{url}/3")
    client.set("place", "zero")
    other.set("place", "three")
    assert (client.get("place"), other.get("place")) == (b"zero", b"three")
    assert other.dbsize() == 1
    assert other.info("keyspace")["db3"]["keys"] == 1


def test_asyncio_pipeline_and_lock(url):
    async def run():
        async with redis.asyncio.from_url(url) as client:
            async with client.lock("async lock", timeout=600, blocking_timeout=30):
                assert await client.pipeline().set("async", 1).incr("async").execute() == [True, 2]
            assert not await client.exists("async lock")

    asyncio.run(run())
