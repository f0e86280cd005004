"""A slow link or a slow origin is not a failed node, and calls return to a node that has recovered."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from cluster import PATIENCE, Cluster, until
from link import Link
from scripted import Node, Refusal
from streaming import StreamingNode

import holdfast
from holdfast.loop import LoopStream
from holdfast.race import race
from holdfast.v1 import cache_pb2 as v1

STORED = v1.SetResponse(version=7)
VALUE = random.Random(os.environ.get("HOLDFAST_SEED") or "0").randbytes(600_000)


def found(region: str) -> v1.GetResponse:
    return v1.GetResponse(replica=v1.Replica(region=region))


class NarrowLink(Link):
    """Needs 3 s for `VALUE`. The sockets buffer the rest, so a ping or a probe waits behind it."""

    carried = 0
    _counting = threading.Lock()

    def _pass_on(self, one: socket.socket, other: socket.socket, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            while data := one.recv(20_000):
                with self._counting:
                    self.carried += len(data)
                other.sendall(data)
                self._delay(len(data), is_response)

    def _delay(self, size: int, is_response: bool) -> None:
        time.sleep(3 * size / len(VALUE))


class CongestedLink(NarrowLink):
    """Holds one connection's responses for 3 s, once the start of `VALUE` has passed."""

    is_congested = False

    def _delay(self, size: int, is_response: bool) -> None:
        if is_response and not self.is_congested and self.carried > len(VALUE) // 20:
            self.is_congested = True
            time.sleep(3)


class WaitingNode(Node):
    """Holds reads of the key `miss` until the origin has responded."""

    def __init__(self, region: str, origin: threading.Event) -> None:
        self.origin, self.misses = origin, 0
        super().__init__([found(region)])

    def _answer(self, request: Any, context: grpc.ServicerContext) -> Any:
        if request.key == b"miss":
            self.misses += 1
            self.origin.wait(PATIENCE)
        return super()._answer(request, context)


@pytest.mark.parametrize("endpoints", [1, 2], ids=["read at one address", "write to two nodes"])
def test_large_value_crosses_a_slow_link_once(
    connect: Any, cluster: Cluster, key: str, endpoints: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def probe(nodes: Any, start: Any, sleep: Any, limit: float) -> Any:
        """Lets the probe behind the value time out, but gives a slow machine time for the one on a new connection."""
        return race(nodes, start, sleep, PATIENCE if nodes[0].generation else limit)

    monkeypatch.setattr("holdfast.stall.race", probe)
    links = [NarrowLink(address) for address in cluster.endpoints[:endpoints]]
    addresses = [link.address for link in links]
    with holdfast.Client(cluster.endpoints[0], timeout=PATIENCE) as direct:
        direct.set(key, VALUE)
        # The node has caught up and the client is connected, so nothing else delays the response's headers.
        direct.get(key)
    with connect(addresses, timeout=PATIENCE, connect_timeout=PATIENCE, follow_leader=False) as client:
        client.get(f"{key}/absent")
        if endpoints == 1:
            assert client.get(key).value == VALUE
        else:
            assert client.set(key, VALUE).version
    for link in links:
        link.cut()
    assert len(VALUE) < sum(link.carried for link in links) < 1.05 * len(VALUE)


def test_read_behind_a_large_value_is_not_repeated(cluster: Cluster, key: str) -> None:
    part, link = VALUE[: len(VALUE) // 5], CongestedLink(cluster.endpoints[0])
    with holdfast.Client(cluster.endpoints[0], timeout=PATIENCE) as direct:
        direct.set(key, VALUE)
        direct.set(f"{key}/part", part)
        direct.get(f"{key}/part")
    with holdfast.Client(link.address, timeout=PATIENCE, follow_leader=False) as client, ThreadPoolExecutor(1) as pool:
        large = pool.submit(client.get, key)
        until("the large value fills the link", lambda: link.is_congested)
        assert client.get(f"{key}/part").value == part
        assert large.result().value == VALUE
    link.cut()
    assert link.carried < len(VALUE) + 1.5 * len(part)


def test_reads_that_queue_on_a_slow_link_are_not_repeated(cluster: Cluster, key: str) -> None:
    part, link = VALUE[: len(VALUE) // 20], NarrowLink(cluster.endpoints[0])
    with holdfast.Client(link.address, timeout=PATIENCE, follow_leader=False) as client, ThreadPoolExecutor(20) as pool:
        client.set(key, part)
        assert {found.value for found in pool.map(client.get, [key] * 20)} == {part}
    link.cut()
    assert link.carried < 1.2 * len(VALUE)


def test_slow_origin_does_not_move_reads(connect: Any, monkeypatch: pytest.MonkeyPatch, patient_probes: None) -> None:
    monkeypatch.setattr("holdfast.race._HEAD_START", PATIENCE)
    origin = threading.Event()
    with WaitingNode("near", origin) as near, WaitingNode("far", origin) as far, ThreadPoolExecutor() as pool:
        with connect([near.address, far.address], timeout=PATIENCE, connect_timeout=PATIENCE) as client:
            miss = pool.submit(client.get, "miss")
            until("both nodes wait for the origin", lambda: far.misses)
            origin.set()
            miss.result()
            until("reads go to the first endpoint", lambda: client.get("k").replica.region == "near")
    assert near.misses == 1


def test_first_attempt_can_win_after_a_second_has_begun(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    first_origin, second_origin = threading.Event(), threading.Event()
    with WaitingNode("near", first_origin) as near, WaitingNode("far", second_origin) as far:
        with ThreadPoolExecutor() as pool, connect([near.address, far.address], timeout=PATIENCE) as client:
            until("reads go to the first endpoint", lambda: client.get("k").replica.region == "near")
            miss = pool.submit(client.get, "miss")
            until("the second attempt has begun", lambda: far.misses)
            first_origin.set()
            assert miss.result().replica.region == "near"
            monkeypatch.setattr("holdfast.attempt._CHECK_INTERVAL", PATIENCE)
            assert client.get("k").replica.region == "near"
        second_origin.set()
    assert near.misses == 1


def test_reads_return_to_the_first_endpoint(connect: Any) -> None:
    with Node([found("near")]) as near, Node([found("far")]) as far:
        link = Link(near.address)
        with connect([link.address, far.address], timeout=PATIENCE) as client:
            until("reads go to the first endpoint", lambda: client.get("k").replica.region == "near")
            link.freeze()
            assert client.get("k", no_cache=True).replica.region == "far"
            link.thaw()
            until("reads return", lambda: client.get("k").replica.region == "near")
        link.cut()


def test_short_lived_event_loops_return_to_the_first_endpoint() -> None:
    with Node([found("near")]) as near, Node([found("far")]) as far:
        link = Link(near.address)
        client = holdfast.aio.Client([link.address, far.address], timeout=PATIENCE)

        async def region() -> str:
            response = await client.get("k")
            # The rest of a request's work.
            await asyncio.sleep(0.05)
            return response.replica.region

        link.freeze()
        assert asyncio.run(region()) == "far"
        link.thaw()
        until("reads return", lambda: asyncio.run(region()) == "near")
        asyncio.run(client.close())
        link.cut()


def test_refusal_from_a_second_node_ends_the_call(connect: Any) -> None:
    conflict = Refusal(grpc.StatusCode.FAILED_PRECONDITION, "VERSION_CONFLICT", version="3")
    with Node([STORED]) as frozen, Node([STORED]) as other:
        link = Link(frozen.address)
        with connect([link.address, other.address], timeout=600) as client:
            until("writes go to the first endpoint", lambda: client.set("k", "1") and frozen.requests)
            other._answers = [conflict]
            link.freeze()
            with pytest.raises(holdfast.Conflict):
                client.set("k", "2", if_version=1)
        link.cut()


def test_close_ends_a_call_that_awaits_its_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(first: WaitingNode, second: WaitingNode) -> None:
        client = holdfast.aio.Client([first.address, second.address], timeout=600, connect_timeout=PATIENCE)
        read = asyncio.ensure_future(client.get("miss"))
        await asyncio.to_thread(until, "both nodes hold the read", lambda: first.misses and second.misses)
        first.origin.set()
        await asyncio.to_thread(until, "the first attempt has failed", lambda: failed)
        await client.close()
        done, _ = await asyncio.wait([read], timeout=PATIENCE)
        assert done and read.cancelled()

    failed: list[object] = []
    monkeypatch.setattr("holdfast.route.Node.set_aside", lambda node, kind: failed.append(node))
    monkeypatch.setattr("holdfast.race._HEAD_START", PATIENCE)
    with WaitingNode("near", threading.Event()) as near, WaitingNode("far", threading.Event()) as far:
        near._answers = [Refusal(grpc.StatusCode.UNAVAILABLE, "BEHIND")]
        asyncio.run(main(near, far))
        far.origin.set()


def test_watch_survives_a_tie_between_its_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    read, streams = LoopStream.read, []

    async def read_late(stream: LoopStream, silence: float) -> Any:
        """Delivers the first stream's message only after the second stream has won."""
        streams.append(stream)
        message = await read(stream, silence)
        while stream is streams[0] and not stream._call.done():
            await asyncio.sleep(0.01)
        return message

    def progress(_: object) -> Iterator[v1.WatchResponse]:
        yield from [v1.WatchResponse(token=holdfast.Token(1, {0: 5}).encode())] * 2
        ended.wait(PATIENCE)

    async def main(address: str) -> None:
        async with holdfast.aio.Client(address, timeout=PATIENCE) as client, client.watch("k") as watch:
            for _ in range(2):
                assert (await watch.__anext__()).token

    ended = threading.Event()
    monkeypatch.setattr(LoopStream, "read", read_late)
    with StreamingNode(Watch=progress) as node:
        asyncio.run(main(node.address))
        ended.set()
    assert streams[-1] is not streams[0]


def test_traced_channel_leaves_a_frozen_node(monkeypatch: pytest.MonkeyPatch) -> None:
    class Tracer(grpc.UnaryStreamClientInterceptor):
        def intercept_unary_stream(self, continuation: Any, details: Any, request: Any) -> Any:
            yield from continuation(details, request)

    plain = grpc.insecure_channel
    monkeypatch.setattr(grpc, "insecure_channel", lambda *a, **kw: grpc.intercept_channel(plain(*a, **kw), Tracer()))
    with Node([found("near")]) as near, Node([found("far")]) as far:
        link = Link(near.address)
        with holdfast.Client([link.address, far.address], timeout=600) as client:
            until("reads go to the first endpoint", lambda: client.get("k").replica.region == "near")
            link.freeze()
            assert client.get("k").replica.region == "far"
        link.cut()


@pytest.mark.parametrize("scenario", ["fork", "gevent"])
def test_stalled_read_is_repeated_in_other_runtimes(scenario: str) -> None:
    tests, never = Path(__file__).parent, threading.Event()
    with WaitingNode("near", never) as near, Node([found("far")]) as far:
        ran = subprocess.run(
            [sys.executable, tests / "stalling_app.py", near.address, far.address, scenario],
            env={**os.environ, "PYTHONPATH": str(tests.parent / "src")},
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        never.set()
    assert (ran.returncode, ran.stdout, near.misses) == (0, "far\n", 1), ran.stderr
