"""Cached functions: what django-cacheback's users had, over a whole cluster."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, until

import holdfast
from holdfast import State

READERS = 60


class Source:
    """What a function would ask: it counts, and can be made to wait."""

    def __init__(self) -> None:
        self.calls = 0
        self.open = threading.Event()
        self.open.set()

    def __call__(self, *_: Any) -> int:
        self.calls += 1
        number = self.calls
        assert self.open.wait(PATIENCE)
        return number


@pytest.fixture
def source() -> Source:
    return Source()


def test_too_old_a_result_is_waited_for(client: holdfast.Client, key: str, source: Source) -> None:
    cached = client.cached(ttl=0.1, fetch_on_stale_threshold=0.3, key=key)(source.__call__)
    assert cached() == 1
    until("it is too old", lambda: client.get(key).answer.age > timedelta(seconds=0.3))
    assert cached() == 2


def test_without_fetch_on_miss_nobody_waits(client: holdfast.Client, key: str, source: Source) -> None:
    source.open.clear()
    cached = client.cached(fetch_on_miss=False, placeholder=[], key=key)(source.__call__)
    assert [cached() for _ in range(5)] == [[]] * 5
    source.open.set()
    until("it is made", lambda: cached() == 1)


def test_invalidated_it_is_made_anew_once_and_served_meanwhile(
    client: holdfast.Client, key: str, source: Source
) -> None:
    cached = client.cached(key=key, stale_while_revalidate=600)(source.__call__)
    assert not cached.invalidate().existed
    assert cached() == 1
    source.open.clear()
    assert cached.invalidate().existed
    until("it is made anew", lambda: source.calls == 2)
    assert cached() == 1
    source.open.set()
    until("the next is there", lambda: cached() == 2)
    assert source.calls == 2


def test_next_call_waits_for_the_refresh_of_its_invalidation(client: holdfast.Client, key: str, source: Source) -> None:
    cached = client.cached(key=key)(source.__call__)
    assert cached() == 1
    source.open.clear()
    cached.invalidate()
    until("the refresh runs", lambda: source.calls == 2)
    # Longer than a node waits for another caller's load.
    threading.Timer(5, source.open.set).start()
    assert cached() == 2 and source.calls == 2


def test_set_result_has_the_default_window(client: holdfast.Client, key: str, source: Source) -> None:
    cached = client.cached(ttl=60, stale_if_error=0, key=key)(source.__call__)
    cached.set("set")
    answer = client.get(key).answer
    assert round((answer.expires_in - answer.ttl).total_seconds()) == 10
    client.invalidate(key)
    assert cached() == 1


def test_default_windows_are_independent(client: holdfast.Client, key: str, source: Source) -> None:
    default = client.cached(ttl=60, key=key, stale_if_error=0)(source.__call__)
    default()
    answer = client.get(key).answer
    assert answer.expires_in - answer.ttl == timedelta(seconds=10)
    default.delete()
    client.cached(ttl=60, key=key, stale_while_revalidate=0)(source.__call__)()
    answer = client.get(key).answer
    assert answer.expires_in - answer.ttl == timedelta(days=30)


def test_without_fetch_on_miss_nobody_waits_after_an_invalidation(
    client: holdfast.Client, key: str, source: Source
) -> None:
    cached = client.cached(fetch_on_miss=False, key=key)(source.__call__)
    assert cached.refresh() == 1
    source.open.clear()
    client.invalidate(key)
    entry = cached.load()
    assert (entry.value, entry.state) == (1, State.STALE_ON_ERROR)
    source.open.set()
    until("it is refreshed", lambda: cached() == 2)


def test_a_result_can_be_looked_at_set_refreshed_and_deleted(client: holdfast.Client, key: str, source: Source) -> None:
    cached = client.cached(ttl=60, key=key, tags=[key])(source.__call__)
    assert cached.raw_get() is None and source.calls == 0
    cached.set(40)
    assert cached() == 40 and source.calls == 0
    raw = cached.raw_get()
    assert (raw.value, raw.state) == (40, State.FRESH) and raw.ttl <= timedelta(seconds=60)
    assert cached.refresh() == 1 and cached() == 1
    assert cached.delete().existed and not cached.delete().existed
    assert cached() == 2
    client.invalidate_many(tag=key)
    assert cached.raw_get().state is State.STALE_ON_ERROR
    assert cached.fn() == source.calls


def test_a_set_result_stays_where_an_older_one_was_being_made(
    client: holdfast.Client, key: str, source: Source
) -> None:
    cached = client.cached(ttl=0.1, key=key)(source.__call__)
    assert cached() == 1
    until("it is stale", lambda: client.get(key).state is State.STALE)
    source.open.clear()
    assert cached() == 1
    until("the next is being made", lambda: source.calls == 2)
    cached.set("set")
    source.open.set()
    until("who made it is done", lambda: all(thread.name != "holdfast" for thread in threading.enumerate()))
    assert cached() == "set"


def test_a_failure_is_the_callers_only_if_there_is_no_older_result(client: holdfast.Client, key: str) -> None:
    results: list[Any] = ["first"]

    @client.cached(ttl=0.1, fetch_on_stale_threshold=0.1, key=key)
    def work() -> Any:
        return results.pop()

    assert work() == "first"
    until("it is too old", lambda: client.get(key).answer.age > timedelta(seconds=0.1))
    assert work() == "first"
    work.delete()
    with pytest.raises(IndexError):
        work()


def test_results_are_the_same_for_who_made_them_and_who_found_them(client: holdfast.Client, key: str) -> None:
    @client.cached(key=key)
    def pair() -> Any:
        return ("a", None)

    assert pair() == pair() == ["a", None]
    with pytest.raises(TypeError):
        pair.set(object())


def test_a_method_is_cached_for_its_instance(client: holdfast.Client, key: str) -> None:
    class Shop:
        def __init__(self, name: str) -> None:
            self.name = name

        @client.cached(key=f"{key}/{{self.name}}/{{product}}")
        def price(self, product: int) -> str:
            """What it costs."""
            return f"{self.name} {product}"

    assert Shop("a").price(1) == "a 1" and Shop("b").price(1) == "b 1"
    assert Shop("a").price.raw_get(1).value == "a 1" and Shop("c").price.raw_get(1) is None
    assert Shop.price.__doc__ == "What it costs."


def test_coroutine_functions_are_cached_too(cluster: Cluster, key: str) -> None:
    async def story() -> None:
        calls, gate = [], asyncio.Event()
        async with holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE) as client:

            @client.cached(key=key, stale_while_revalidate=600)
            async def work(number: int) -> int:
                calls.append(number)
                count = len(calls)
                await gate.wait()
                return count

            readers = asyncio.gather(*(work(1) for _ in range(READERS)))
            while not calls:
                await asyncio.sleep(0.01)
            gate.set()
            assert set(await readers) == {1}

            gate.clear()
            await work.invalidate(1)
            assert await work(1) == 1
            gate.set()
            while await work(1) == 1:
                await asyncio.sleep(0.01)
            assert len(calls) == 2
            await work.set(1, "set")
            assert await work(1) == "set"
            await work.delete(1)
            assert await work.raw_get(1) is None

    asyncio.run(asyncio.wait_for(story(), 2 * PATIENCE))


def test_a_coroutine_function_needs_an_event_loop(client: holdfast.Client) -> None:
    async def work() -> None: ...

    with pytest.raises(TypeError, match="holdfast.aio"):
        client.cached(work)
