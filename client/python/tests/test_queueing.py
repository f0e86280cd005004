"""Callers wait only for a lease that can give them a value."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import PATIENCE, Cluster
from scripted import Node

import holdfast
from holdfast.v1 import cache_pb2 as v1

CALLERS = 8


def test_clients_do_not_queue_behind_an_oversized_result(cluster: Cluster, key: str) -> None:
    running, overlapped, runs = threading.Lock(), threading.Event(), itertools.count()

    def report() -> str:
        if running.acquire(blocking=False):
            overlapped.wait(0.5 if next(runs) < 4 else PATIENCE)
            running.release()
        else:
            overlapped.set()
        return "x" * 1_200_000

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(CALLERS) as pool:
        connected = [stack.enter_context(holdfast.Client(cluster.endpoints, timeout=PATIENCE)) for _ in range(CALLERS)]
        values = pool.map(lambda client: client.get_or_load(key, report), connected)
        assert {len(value) for value in values} == {1_200_000}
    assert overlapped.is_set()


def test_one_abandoned_lease_causes_no_stampede(client: holdfast.Client, key: str) -> None:
    runs = []

    def report() -> str:
        runs.append(None)
        time.sleep(0.5)
        return "value"

    with ThreadPoolExecutor(CALLERS) as pool:
        with client.lease(key).lease:
            values = pool.map(lambda _: client.get_or_load(key, report), range(CALLERS))
            time.sleep(0.5)
        assert set(values) == {b"value"}
    assert len(runs) == 1


class NodeWithoutQuorum(Node):
    """Serves a stale value, and holds lease requests until it is released."""

    def __init__(self, state: v1.State) -> None:
        self.released = threading.Event()
        self.lease_responses = 0
        answer = v1.Answer(value=b"old", state=state, version=1, refresh_due=True)
        super().__init__([v1.GetResponse(answer=answer, lease=v1.Lease(state=v1.LEASE_STATE_UNAVAILABLE))])

    def _answer(self, request: Any, context: Any) -> Any:
        if request.lease:
            self.released.wait(PATIENCE / 3)
            self.lease_responses += 1
        return super()._answer(request, context)


def test_a_stale_value_does_not_wait_for_the_lease(connect: Any, whole_attempts: None) -> None:
    with NodeWithoutQuorum(v1.STATE_STALE) as node:
        with connect(node.address, timeout=PATIENCE) as client:
            for _ in range(20):
                assert client.get_or_load("key", lambda: "new", foreground=False) == b"old"
                assert node.lease_responses == 0
            node.released.set()
        assert node.lease_responses == 1


def test_foreground_refreshes_back_off_without_a_quorum(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.loading.state._LEASE_PAUSE_SECONDS", 600)
    with NodeWithoutQuorum(v1.STATE_STALE_ON_ERROR) as node, connect(node.address, timeout=PATIENCE) as client:
        node.released.set()
        assert {client.get_or_load("key", lambda: "new") for _ in range(20)} == {b"old"}
        assert node.lease_responses == 1


def test_an_explicit_refresh_overtakes_a_background_one(client: holdfast.Client, key: str) -> None:
    cached = client.cached(key=key, stale_while_revalidate=600)(lambda value: value)
    for number in range(10):
        cached.set(None, "old")
        client.invalidate(key)
        assert cached("superseded") == "old"
        assert cached.refresh(number) == number
        assert cached.raw_get(None).value == number


def test_a_caller_does_not_time_out_behind_a_longer_lease(cluster: Cluster, key: str) -> None:
    with holdfast.Client(cluster.endpoints, timeout=2) as client:
        assert client.lease(key, lease_timeout=60, timeout=PATIENCE).lease
        assert client.cached(key=key, refresh_timeout=0.2)(lambda: "value")() == "value"


def test_function_that_reenters_its_key_does_not_wait(client: holdfast.Client, key: str) -> None:
    @client.cached(key=key, refresh_timeout=300)
    def depth(levels: int) -> int:
        return depth(levels - 1) + 1 if levels else 0

    assert depth(2) == 2
    assert depth.raw_get(2).value == 2


def test_coroutine_that_reenters_its_key_does_not_wait(cluster: Cluster, key: str) -> None:
    async def main() -> int:
        async with holdfast.aio.Client(cluster.endpoints, timeout=PATIENCE) as client:

            @client.cached(key=key, refresh_timeout=300)
            async def depth(levels: int) -> int:
                return await asyncio.create_task(depth(levels - 1)) + 1 if levels else 0

            return await depth(2)

    assert asyncio.run(main()) == 2
