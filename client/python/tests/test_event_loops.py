"""Stale values are refreshed however the application runs its event loops."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, until

import holdfast


def run_and_close(work: Coroutine[Any, Any, Any]) -> Any:
    """Unlike asyncio.run, this does not cancel the remaining tasks."""
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(work)
    finally:
        loop.close()


class Counter:
    """A cached function that returns a higher number whenever it runs to its end."""

    def __init__(self, cluster: Cluster, key: str, **options: Any) -> None:
        self.started = 0
        self._numbers = itertools.count(1)
        self.client = holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE)
        self.cached = self.client.cached(key=key, **options)(self._next)

    async def _next(self) -> int:
        self.started += 1
        await asyncio.sleep(0.1)
        return next(self._numbers)


@pytest.fixture
def stale(client: holdfast.Client, cluster: Cluster, key: str) -> Counter:
    client.set(key, "0", ttl=600, stale_while_revalidate=600)
    counter = Counter(cluster, key, stale_while_revalidate=600)
    counter.client.see(client.invalidate(key).token)
    return counter


@pytest.mark.parametrize("run", [asyncio.run, run_and_close])
@pytest.mark.parametrize("fetch_on_miss", [True, False])
def test_one_loop_per_call_refreshes(cluster: Cluster, key: str, run: Any, fetch_on_miss: bool) -> None:
    counter = Counter(cluster, key, ttl=0.2, fetch_on_miss=fetch_on_miss, placeholder=0)
    until("it is refreshed repeatedly", lambda: run(counter.cached()) >= 4)
    assert counter.started <= 6


def test_loops_in_several_threads_share_a_client(cluster: Cluster, key: str) -> None:
    counter = Counter(cluster, key, ttl=0.2)
    with ThreadPoolExecutor(4) as pool:
        until("it is refreshed", lambda: min(pool.map(lambda _: asyncio.run(counter.cached()), range(4))) >= 3)


@pytest.mark.parametrize("run", [asyncio.run, run_and_close])
def test_an_interrupted_job_does_not_strand_its_lease(stale: Counter, run: Any) -> None:
    async def view() -> None:
        assert await stale.cached() == 0
        while not stale.started:
            await asyncio.sleep(0)

    run(view())
    assert run(stale.cached()) == 1


def test_a_script_with_a_single_loop_refreshes(stale: Counter) -> None:
    assert asyncio.run(stale.cached()) == 0
    assert asyncio.run(stale.cached.raw_get()).value == 1


def test_invalidate_refreshes_in_a_short_lived_loop(stale: Counter) -> None:
    for expected in (1, 2):
        asyncio.run(stale.cached.invalidate())
        assert asyncio.run(stale.cached.raw_get()).value == expected


def test_a_loop_that_pauses_between_calls_refreshes_in_the_foreground(
    stale: Counter, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.loop_state._PAUSE_SECONDS", 0.6)
    loop = asyncio.new_event_loop()
    assert loop.run_until_complete(stale.cached()) == 0
    time.sleep(0.7)
    until("the paused refresh ends", lambda: loop.run_until_complete(stale.cached()) == 1)
    loop.run_until_complete(stale.client.invalidate(key))
    assert loop.run_until_complete(stale.cached()) == 2
    loop.run_until_complete(stale.client.close())
    loop.close()


def test_a_long_lived_loop_returns_to_the_background(stale: Counter, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.loop_state._LONG_LIVED_SECONDS", 0.1)
    monkeypatch.setattr("holdfast.loop_state._PAUSE_SECONDS", PATIENCE)

    async def server() -> None:
        async with stale.client:
            await stale.client.invalidate(key)
            await asyncio.sleep(0.6)
            assert await stale.cached() == 1
        assert stale.started >= 2

    assert asyncio.run(stale.cached()) == 0
    asyncio.run(server())


def test_watch_is_an_async_context(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE) as client:
            async with client.watch(key) as watch:
                assert (await watch.__anext__()).token
            assert [watched async for watched in watch] == []

    asyncio.run(main())
