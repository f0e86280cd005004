"""An interrupted call leaves no lease behind for other processes to wait out."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest
from cluster import PATIENCE, Cluster

import holdfast
from holdfast import contract
from holdfast.v1 import cache_pb2 as v1

#: Far longer than a test waits, so that a free lease was released and has not expired.
LEASE_SECONDS = 300


class Stall:
    """Withholds the response to a lease request and to its backup attempts, but not to a later call with its ID."""

    def __init__(self, cluster: Cluster) -> None:
        self.client = holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE)
        self.requests: dict[bytes, Any] = {}
        waiting = self.client._shared.waiting
        self._call, waiting.call = waiting.call, self._stalling

    async def _stalling(self, node: Any, method: Any, request: Any, *args: Any) -> Any:
        response = await self._call(node, method, request, *args)
        is_lease = method is contract.GET and request.lease
        if is_lease and self.requests.setdefault(request.request_id.client, request) is request:
            await asyncio.Event().wait()
        return response

    async def start(self, calls: list[Any]) -> list[asyncio.Task[Any]]:
        tasks = [asyncio.create_task(call) for call in calls]
        await reached(lambda: len(self.requests) == len(tasks))
        return tasks


async def reached(holds: Any) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < end
        await asyncio.sleep(0.01)


async def cancel(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert all(task.cancelled() for task in tasks)


def is_free(client: holdfast.Client, key: str) -> bool:
    return client.lease(key, fetch_on_miss=False, consistency=holdfast.Consistency.LINEARIZABLE).lease is not None


def cached_call(client: holdfast.aio.Client, key: str) -> Any:
    return client.cached(key=key, refresh_timeout=LEASE_SECONDS)(lambda: 1)()


def lease_call(client: holdfast.aio.Client, key: str) -> Any:
    return client.lease(key, lease_timeout=LEASE_SECONDS)


@pytest.mark.parametrize("call", [cached_call, lease_call])
def test_cancelled_request_releases_its_lease(client: holdfast.Client, cluster: Cluster, key: str, call: Any) -> None:
    stall = Stall(cluster)

    async def main() -> None:
        async with stall.client:
            tasks = await stall.start([call(stall.client, key)])
            assert not is_free(client, key)
            await cancel(tasks)

    asyncio.run(main())
    assert is_free(client, key)


def test_burst_of_cancellations_releases_every_lease(client: holdfast.Client, cluster: Cluster, key: str) -> None:
    stall = Stall(cluster)
    # More keys than background refreshes may run at once.
    keys = [f"{key}/{number}" for number in range(140)]

    async def main() -> None:
        async with stall.client:
            await cancel(await stall.start([cached_call(stall.client, key) for key in keys]))

    asyncio.run(main())
    assert [key for key in keys if not is_free(client, key)] == []


def test_loop_shutdown_releases_the_leases_of_its_tasks(client: holdfast.Client, cluster: Cluster, key: str) -> None:
    stall = Stall(cluster)
    (task,) = asyncio.run(stall.start([cached_call(stall.client, key)]))
    assert task.cancelled()
    assert is_free(client, key)


def test_repeated_cancellation_releases_the_lease(client: holdfast.Client, cluster: Cluster, key: str) -> None:
    """AnyIO, and so Starlette, cancel a task again at each await."""
    started = []

    async def compute() -> None:
        started.append(key)
        await asyncio.Event().wait()

    async def main() -> None:
        async with holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE) as own:
            task = asyncio.create_task(own.cached(key=key, refresh_timeout=LEASE_SECONDS)(compute)())
            await reached(lambda: started)
            while task.cancel():
                await asyncio.sleep(0)

    asyncio.run(main())
    assert is_free(client, key)


@pytest.mark.parametrize("interruption", [KeyboardInterrupt, TimeoutError])
def test_interrupted_thread_releases_its_lease(
    client: holdfast.Client, cluster: Cluster, key: str, interruption: type[BaseException]
) -> None:
    """Signal handlers raise in a blocking call, as for the time limits of Celery and RQ."""
    with holdfast.Client(cluster.endpoints, timeout=PATIENCE) as own:
        waiting = own._calls._shared.waiting
        call = waiting.call

        async def interrupted(node: Any, method: Any, *args: Any) -> Any:
            response = await call(node, method, *args)
            if method is contract.GET and response[0].lease.state == v1.LEASE_STATE_WON:
                waiting.call = call
                raise interruption
            return response

        waiting.call = interrupted
        with pytest.raises(interruption):
            own.get_or_load(key, lambda: "made", lease_timeout=LEASE_SECONDS)
    assert is_free(client, key)
