"""What is special to Python in the near cache. tests/loading has its rules."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, until

import holdfast


def store_of(client: Any) -> Any:
    return getattr(client, "_calls", client)._shared.exchanges.near


@pytest.mark.parametrize("scenario", ["fork", "gevent", "gevent-fork"])
def test_changes_arrive_in_other_runtimes(cluster: Cluster, key: str, scenario: str) -> None:
    tests = Path(__file__).parent
    ran = subprocess.run(
        [sys.executable, tests / "near_app.py", cluster.endpoints[0], key, scenario],
        env={**os.environ, "PYTHONPATH": str(tests.parent / "src")},
        capture_output=True,
        text=True,
        timeout=2 * PATIENCE,
    )
    assert (ran.returncode, ran.stdout) == (0, "done\n"), ran.stderr


def test_entries_stay_current_without_calls_or_a_running_loop(
    connect: Any, cluster: Cluster, client: holdfast.Client, key: str
) -> None:
    client.set(key, "1")
    with connect(cluster.endpoints[0], near_cache=True, timeout=PATIENCE) as near:
        until("the key is kept", lambda: near.get(key).is_near)
        entries = store_of(near)._entries
        entry = entries[key.encode()]
        proven_at = entry.tracking.proof[0]
        until("the proof is renewed", lambda: entry.tracking.proof[0] > proven_at)
        client.set(key, "2")
        until("the entry is dropped", lambda: not entries)


def test_event_loops_share_entries(cluster: Cluster, key: str) -> None:
    client = holdfast.aio.Client(cluster.endpoints[0], near_cache=True, timeout=PATIENCE)

    @client.cached(key=key)
    async def plan() -> list[int]:
        return [1]

    until("the result is kept", lambda: asyncio.run(plan.load()).is_near)
    asyncio.run(plan()).append(2)
    assert asyncio.run(plan()) == [1]
    asyncio.run(client.close())


def test_hits_let_other_tasks_run(cluster: Cluster, key: str) -> None:
    async def main() -> None:
        async with holdfast.aio.Client(cluster.endpoints[0], near_cache=True, timeout=PATIENCE) as client:
            await client.set(key, "1")
            while not (await client.get(key)).is_near:
                await asyncio.sleep(0.01)
            other = asyncio.create_task(asyncio.sleep(0))
            for _ in range(2000):
                await client.get(key)
            assert other.done()

    asyncio.run(main())


def test_jump_of_the_wall_clock_voids_entries(cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with holdfast.Client(cluster.endpoints[0], near_cache=True, timeout=PATIENCE) as client:
        client.set(key, "1")
        until("the key is kept", lambda: client.get(key).is_near)
        wall = time.time
        monkeypatch.setattr(time, "time", lambda: wall() + 60)
        assert not client.get(key).is_near
        until("the key is kept again", lambda: client.get(key).is_near)


def test_dropped_client_ends_its_stream(cluster: Cluster, key: str) -> None:
    client = holdfast.Client(cluster.endpoints[0], near_cache=True, timeout=PATIENCE)
    client.set(key, "1")
    until("the key is kept", lambda client=client: client.get(key).is_near)
    entries = store_of(client)._entries
    del client
    gc.collect()
    until("the stream ends", lambda: not entries)


@pytest.mark.parametrize("option", ["max_bytes", "max_staleness"])
def test_limits_must_be_positive(option: str) -> None:
    with pytest.raises(ValueError, match=option):
        holdfast.NearCache(**{option: 0})
