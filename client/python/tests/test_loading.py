"""The parts of get-or-load that are specific to Python. tests/loading checks the contract of all libraries."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, until
from link import Link
from scripted import Node

import holdfast
from holdfast import Loaded, NotFound, State
from holdfast.v1 import cache_pb2 as v1


def waiters(client: Any, key: str) -> int:
    flight = getattr(client, "_calls", client)._shared.loads.flights.open(key.encode())
    return len(flight.waiters) if flight else 0


def test_cached_function_chooses_its_ttl_and_tags(client: holdfast.Client, key: str) -> None:
    cached = client.cached(key=key, ttl=3600)(lambda: Loaded([1], ttl=60, tags=key))
    assert cached() == [1]
    assert cached.raw_get().ttl.total_seconds() <= 60
    assert cached.load().state is State.FRESH
    client.invalidate_many(tag=key)
    entry = cached.raw_get()
    assert (entry.value, entry.state) == ([1], State.STALE_ON_ERROR)


def test_not_found_is_none_and_not_the_placeholder(client: holdfast.Client, key: str) -> None:
    cached = client.cached(key=key, fetch_on_miss=False, placeholder=[])(lambda: NotFound(ttl=60))
    assert cached.load() == holdfast.Entry([], State.PLACEHOLDER)
    until("it is stored", lambda: cached.load().state is State.NEGATIVE)
    assert cached() is None
    assert client.get_or_load(key, lambda: "value") is None


def test_load_runs_in_its_starters_thread_and_callers_get_copies(client: holdfast.Client, key: str) -> None:
    @client.cached(key=key)
    def thread_ids() -> list[int]:
        until("the others wait", lambda: waiters(client, key) == 2)
        return [threading.get_ident()]

    with ThreadPoolExecutor(3) as pool:
        callers, results = zip(*pool.map(lambda _: (threading.get_ident(), thread_ids()), range(3)))  # noqa: B905
    assert results[0] == results[1] == results[2] and results[0][0] in callers
    assert len(set(map(id, results))) == 3


def test_waiter_takes_over_from_an_interrupted_thread(client: holdfast.Client, key: str) -> None:
    waiter = []

    def interrupted() -> str:
        waiter.append(pool.submit(client.get_or_load, key, lambda: "own"))
        until("the other waits", lambda: waiters(client, key))
        raise KeyboardInterrupt

    with ThreadPoolExecutor() as pool:
        with pytest.raises(KeyboardInterrupt):
            client.get_or_load(key, interrupted)
        assert waiter[0].result() == b"own"


def test_timeout_limits_the_wait_for_the_clients_own_load(client: holdfast.Client, key: str) -> None:
    def load() -> str:
        assert isinstance(pool.submit(client.get_or_load, key, str, timeout=1).exception(), holdfast.Deadline)
        return "value"

    with ThreadPoolExecutor() as pool:
        assert client.get_or_load(key, load) == b"value"


def test_timeout_spent_on_a_silent_cluster_still_shares_the_load(key: str) -> None:
    def load() -> str:
        until("the other waits", lambda: waiters(client, key))
        return "value"

    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        with holdfast.Client(f"127.0.0.1:{silent.getsockname()[1]}") as client:
            assert set(pool.map(lambda _: client.get_or_load(key, load, timeout=0.2), range(2))) == {b"value"}


def test_miss_runs_in_its_callers_task(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE) as client:
            cached = client.cached(key=key)(lambda: id(asyncio.current_task()))
            assert await cached() == await cached.refresh() == id(asyncio.current_task())

    asyncio.run(main())


@pytest.mark.parametrize(
    ("is_slow", "foreground", "is_detached"), [(False, False, False), (True, False, True), (True, True, False)]
)
def test_waiter_takes_over_from_a_cancelled_task(
    cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch, is_slow: bool, foreground: bool, is_detached: bool
) -> None:
    monkeypatch.setattr("holdfast.loading.caller.SLOW_SECONDS", 0 if is_slow else PATIENCE)
    user: contextvars.ContextVar[str] = contextvars.ContextVar("user")
    tasks = []

    async def load() -> str:
        tasks.append(asyncio.current_task())
        await asyncio.sleep(PATIENCE if len(tasks) == 1 else 0)
        return user.get()

    async def main() -> None:
        async with holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE) as client:
            user.set("starter")
            starter = asyncio.create_task(client.get_or_load(key, load))
            await asyncio.to_thread(until, "the first loads", lambda: tasks)
            user.set("waiter")
            waiter = asyncio.create_task(client.get_or_load(key, load, foreground=foreground))
            await asyncio.to_thread(until, "the other waits", lambda: waiters(client, key))
            starter.cancel()
            assert await waiter == (await client.get(key)).value == b"waiter"
            assert (tasks[1] is not waiter) == is_detached

    asyncio.run(main())


def test_callers_that_are_cancelled_together_release_the_lease(
    client: holdfast.Client, cluster: Cluster, key: str
) -> None:
    async def main() -> None:
        async with holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE) as own:
            loading = asyncio.Event()

            async def load() -> None:
                loading.set()
                await asyncio.Event().wait()

            calls = asyncio.gather(*(own.get_or_load(key, load) for _ in range(3)), return_exceptions=True)
            await loading.wait()
            await asyncio.to_thread(until, "the others wait", lambda: waiters(own, key) == 2)
            calls.cancel()
            await asyncio.wait([calls])

    asyncio.run(main())
    assert client.lease(key, fetch_on_miss=False, consistency=holdfast.Consistency.LINEARIZABLE).lease


def test_waiter_with_a_timeout_replaces_a_hung_load_in_an_outage(key: str) -> None:
    def hung() -> str:
        assert pool.submit(client.get_or_load, key, lambda: "own", timeout=1).result(PATIENCE) == b"own"
        return "late"

    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        with holdfast.Client(f"127.0.0.1:{silent.getsockname()[1]}") as client:
            assert client.get_or_load(key, hung, timeout=0.2) == b"late"


@pytest.mark.parametrize(
    "write",
    [
        lambda client, key: client.incr(key),
        lambda client, key: client.txn(otherwise=[holdfast.TxnOp.delete(key)]),
        lambda client, key: client.session().delete_many(all=True),
        lambda client, key: client.set(key, bytes(9 << 20)),
    ],
    ids=["counter", "transaction", "session", "too large"],
)
def test_every_write_closes_the_clients_load(key: str, write: Any) -> None:
    def earlier() -> str:
        with pytest.raises(holdfast.Error):
            write(client, key)
        assert pool.submit(client.get_or_load, key, lambda: "new").result(PATIENCE) == b"new"
        return "old"

    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        with holdfast.Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.2) as client:
            assert client.get_or_load(key, earlier, lease_timeout=300) == b"old"


def test_foreground_function_is_refreshed_within_invalidate(client: holdfast.Client, key: str) -> None:
    threads = []
    cached = client.cached(key=key, foreground=True)(lambda: threads.append(threading.get_ident()))
    cached()
    cached.invalidate()
    assert threads == [threading.get_ident()] * 2


def test_foreground_refuses_to_load_a_miss_in_the_background(client: holdfast.Client) -> None:
    with pytest.raises(ValueError, match="foreground"):
        client.cached(foreground=True, fetch_on_miss=False)


def test_function_that_calls_itself_gets_its_previous_result(client: holdfast.Client, key: str) -> None:
    @client.cached(key=key)
    def count() -> int:
        return count() + 1 if count.raw_get() else 1

    assert (count(), count.refresh()) == (1, 2)
    assert count.load().state is State.FRESH


@pytest.mark.parametrize("ending", ["completes", "cancelled", "closed"])
def test_waiter_in_another_event_loop(cluster: Cluster, key: str, ending: str) -> None:
    client = holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE)
    waiter = []

    async def main() -> None:
        joined = asyncio.Event()

        async def load() -> str:
            waiter.append(pool.submit(asyncio.run, client.get_or_load(key, lambda: "own")))
            await asyncio.to_thread(until, "the other waits", lambda: waiters(client, key))
            joined.set()
            await asyncio.sleep(0 if ending == "completes" else PATIENCE)
            return "shared"

        starter = asyncio.create_task(client.get_or_load(key, load))
        await (starter if ending == "completes" else joined.wait())

    with ThreadPoolExecutor() as pool:
        if ending == "closed":
            with contextlib.closing(asyncio.new_event_loop()) as loop:
                loop.run_until_complete(main())
        else:
            asyncio.run(main())
        assert waiter[0].result(PATIENCE) == (b"shared" if ending == "completes" else b"own")


class DistantNode(Node):
    def _answer(self, request: Any, context: Any) -> Any:
        time.sleep(0.3)
        return super()._answer(request, context)


@pytest.mark.parametrize("kind", ["threads", "short-lived loops"])
def test_slow_link_ends_an_outage(kind: str) -> None:
    def call() -> Any:
        result = client.get_or_load("key", lambda: "direct")
        return result if kind == "threads" else asyncio.run(result)

    with DistantNode([v1.GetResponse(answer=v1.Answer(value=b"stored", state=v1.STATE_FRESH))]) as node:
        link = Link(node.address)
        link.freeze()
        client = (holdfast.Client if kind == "threads" else holdfast.aio.Client)(link.address, timeout=2)
        assert call() == b"direct"
        link.thaw()
        until("the stored value is served", lambda: call() == b"stored")
        link.cut()


@contextlib.contextmanager
def stalled_loader(cluster: Cluster, key: str, scenario: str) -> Iterator[subprocess.Popen[str]]:
    tests = Path(__file__).parent
    command = [sys.executable, str(tests / "stalled_loader_app.py"), cluster.endpoints[0], key, scenario]
    environment = {**os.environ, "PYTHONPATH": str(tests.parent / "src")}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as app:
        assert app.stdout.readline() == "loading\n"
        yield app


def test_loader_that_holds_the_gil_loses_its_lease_but_stores(
    client: holdfast.Client, cluster: Cluster, key: str
) -> None:
    def load() -> str:
        assert app.stdout.read() == "slow\n"
        # This loader began later, so its own result may replace the first one.
        found = client.get(key, consistency=holdfast.Consistency.LINEARIZABLE)
        assert (found.value, found.state) == (b"slow", State.FRESH)
        return "second"

    with stalled_loader(cluster, key, "gil") as app:
        assert client.get_or_load(key, load) == b"second"


def test_greenlet_that_does_not_yield_keeps_its_lease(client: holdfast.Client, cluster: Cluster, key: str) -> None:
    with stalled_loader(cluster, key, "gevent") as app:
        assert client.get_or_load(key, lambda: "second") == b"slow"
        # Leaving the block closes the pipe, which would fail a loader that has not printed yet.
        assert app.stdout.read() == "slow\n"
    assert app.returncode == 0


def test_forked_child_does_not_renew_its_parents_lease(client: holdfast.Client, cluster: Cluster, key: str) -> None:
    with stalled_loader(cluster, key, "fork"):
        assert client.get_or_load(key, lambda: "next", timeout=PATIENCE) == b"next"
        assert client.lease(f"{key}/child", fetch_on_miss=False).maker is holdfast.Maker.OTHER


def test_forked_child_does_not_join_its_parents_flight(client: holdfast.Client, key: str) -> None:
    def load() -> str:
        if (child := os.fork()) == 0:
            os._exit(client._calls._shared.loads.flights.open(key.encode()) is not None)
        return str(os.waitpid(child, 0)[1])

    assert client.get_or_load(key, load) == b"0"
