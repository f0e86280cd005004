"""Calls on Exchange streams behave like unary calls, whatever carries the stream and however it ends."""

from __future__ import annotations

import asyncio
import dataclasses
import pickle
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from cluster import PATIENCE, Cluster, until
from gateway import Gateway, frame, warm_up
from scripted import Node

import holdfast
from holdfast.exchange.wire import Wire
from holdfast.v1 import cache_pb2 as v1

DIRECT = {"timeout": PATIENCE, "connect_timeout": PATIENCE, "follow_leader": False}

pytestmark = pytest.mark.usefixtures("patient_handshakes")


def refuse(_: bytes) -> bytes:
    return b"HTTP/1.1 404 Not Found\r\n\r\n"


@pytest.mark.parametrize("on_upgrade", [None, refuse], ids=["upgraded", "over gRPC"])
def test_calls_keep_their_results_and_errors(
    connect: Any, cluster: Cluster, key: str, on_upgrade: Any, whole_attempts: None
) -> None:
    with Gateway(cluster.endpoints[0], on_upgrade) as gateway, connect(gateway.address, **DIRECT) as client:
        unary = warm_up(client)
        stored = client.set(key, "", ttl=600, content_type="text/plain")
        found = client.get(key)
        assert (found.value, found.answer.version, found.answer.content_type) == (b"", stored.version, "text/plain")
        assert found.replica.node_id and found.token.seen[0] >= stored.version and not found.is_near
        assert pickle.loads(pickle.dumps(found)) == found
        assert dataclasses.replace(found.answer, value=1).ttl == found.answer.ttl
        assert [answer.value for answer in client.batch_get([key, f"{key}/absent"]).results] == [b"", None]
        with pytest.raises(holdfast.Conflict) as conflict:
            client.set(key, "2", if_absent=True)
        assert (conflict.value.version, conflict.value.applied) == (stored.version, holdfast.Applied.NO)
        with pytest.raises(holdfast.InvalidArgument) as invalid:
            client.set(key, "2", tags=map(str, range(100)))
        assert (invalid.value.field, invalid.value.applied) == ("tags", holdfast.Applied.NO)
        assert client.touch(key, stale_if_error=60).existed and client.invalidate(key).existed
        assert client.delete_many(prefix=key).token and client.get(key).state is holdfast.State.MISS
        assert unary == []


@pytest.mark.parametrize("near_cache", [False, True])
def test_concurrent_tasks_get_their_own_values(cluster: Cluster, key: str, near_cache: bool) -> None:
    # Together they exceed a socket's buffer, and the last is too large for the shared stream.
    values = {f"{key}/{number}": bytes([number]) * 30_000 for number in range(100)} | {key: bytes(500_000)}

    async def main() -> None:
        async with holdfast.aio.Client(cluster.endpoints[0], near_cache=near_cache, **DIRECT) as client:
            loop = asyncio.get_running_loop()
            await asyncio.to_thread(
                warm_up, client, lambda: asyncio.run_coroutine_threadsafe(client.delete(key), loop).result()
            )
            await asyncio.gather(*map(client.set, values, values.values()))
            assert [found.value for found in await asyncio.gather(*map(client.get, values))] == list(values.values())

    asyncio.run(main())


def test_large_value_gets_a_second_connection(connect: Any, cluster: Cluster, key: str, whole_attempts: None) -> None:
    with Gateway(cluster.endpoints[0]) as gateway, connect(gateway.address, **DIRECT) as client:
        warm_up(client)
        client.set(key, bytes(500_000))
        warm_up(client, lambda: client.get(key))
        assert client.get(key).value == bytes(500_000)
        # A thread has its connection to itself anyway.
        assert gateway.upgrades >= (1 if isinstance(client, holdfast.Client) else 2)


def test_threads_beyond_the_pool_share_a_connection(
    cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch, whole_attempts: None
) -> None:
    monkeypatch.setattr("holdfast.exchange.pool._WIRES_MAX", 0)
    with Gateway(cluster.endpoints[0]) as gateway, holdfast.Client(gateway.address, **DIRECT) as client:
        unary = warm_up(client)
        keys = [f"{key}/{number}" for number in range(16)]
        with ThreadPoolExecutor(len(keys)) as pool:
            list(pool.map(client.set, keys, [name * 2000 for name in keys]))
            assert [found.value.decode() for found in pool.map(client.get, keys)] == [name * 2000 for name in keys]
    assert (unary, gateway.upgrades) == ([], 1)


def test_event_loops_pass_a_connection_on(cluster: Cluster, whole_attempts: None) -> None:
    async def view() -> None:
        for _ in range(2):
            await client.get("test/absent")

    with Gateway(cluster.endpoints[0]) as gateway:
        client = holdfast.aio.Client(gateway.address, **DIRECT)
        unary = warm_up(client, lambda: asyncio.run(view()))
        for _ in range(loops := 50):
            asyncio.run(view())
        asyncio.run(client.close())
    # The warm-up may have opened a spare connection while the first was on its way.
    assert unary == [] and 0 < gateway.upgrades < loops / 2


def test_threads_of_a_child_without_fork_hooks_avoid_the_parents_connection(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def getpid_during_renewal() -> int:
        """Stands for another thread of the child that notices the fork at this moment."""
        monkeypatch.setattr("holdfast.exchange.exchanges.os.getpid", lambda: -1)
        client._calls._shared.exchanges.renew()
        return -1

    with holdfast.Client(cluster.endpoints[0], **DIRECT) as client:
        unary = warm_up(client)
        monkeypatch.setattr("holdfast.exchange.exchanges.os", SimpleNamespace(getpid=getpid_during_renewal))
        client.get("test/absent")
    assert unary


def test_hanging_upgrade_holds_up_no_call(
    connect: Any, cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.exchange.wire.HANDSHAKE_SECONDS", 600)
    with Gateway(cluster.endpoints[0], lambda _: b"") as gateway:
        with connect(gateway.address, near_cache=True, **DIRECT) as client:
            until("the upgrade hangs", lambda: client.set(key, "1") and gateway.upgrades)
            assert client.get(key).value == b"1"


def test_near_cache_works_over_grpc(connect: Any, cluster: Cluster, client: holdfast.Client, key: str) -> None:
    client.set(key, "1")
    with Gateway(cluster.endpoints[0], refuse) as gateway, connect(gateway.address, near_cache=True, **DIRECT) as near:
        until("the key is kept", lambda: near.get(key).is_near)
        client.set(key, "2")
        until("the change arrives", lambda: near.get(key).value == b"2")


class OldNode(Node):
    """Has the first version of Exchange, without batches or tracking."""

    def __init__(self, *answers: Any) -> None:
        self.messages: list[bytes] = []
        self.streams_ended = 0
        super().__init__(answers)

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        def exchange(messages: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            context.add_callback(lambda: setattr(self, "streams_ended", self.streams_ended + 1))
            for message in messages:
                self.messages.append(message)
                yield b""

        is_exchange = details.method.endswith("/Exchange")
        return grpc.stream_stream_rpc_method_handler(exchange) if is_exchange else super().service(details)


def test_old_node_gets_unary_calls(connect: Any) -> None:
    with OldNode(v1.GetResponse(answer=v1.Answer(value=b"1", state=v1.STATE_FRESH))) as node:
        with Gateway(node.address, refuse) as gateway, connect(gateway.address, near_cache=True, **DIRECT) as client:
            until("the client has tried the stream", lambda: client.get("k") and node.streams_ended)
            found = client.get("k")
    assert (found.value, found.is_near, found.verified_within, set(node.messages)) == (b"1", False, None, {b""})


def test_call_that_meets_an_idle_close_is_sent_again(connect: Any, cluster: Cluster, key: str) -> None:
    with Gateway(cluster.endpoints[0]) as gateway, connect(gateway.address, retries=0, **DIRECT) as client:
        warm_up(client)
        gateway.scripts.append(lambda _: frame(v1.ExchangeResponse(closing=True)) + frame(b"grpc-status: 0\r\n", 0x80))
        assert client.set(key, "1", if_absent=True).version
        assert not gateway.scripts


def test_write_on_a_broken_stream_may_have_happened(
    connect: Any, cluster: Cluster, key: str, whole_attempts: None
) -> None:
    with Gateway(cluster.endpoints[0]) as gateway, connect(gateway.address, retries=0, **DIRECT) as client:
        warm_up(client)
        gateway.scripts.append(lambda _: frame(b"grpc-status: 13\r\n", 0x80))
        with pytest.raises(holdfast.Unavailable) as lost:
            client.set(key, "1")
    assert (lost.value.reason, lost.value.applied) == ("CONNECTION", holdfast.Applied.UNKNOWN)


def test_unanswered_write_ends_at_its_deadline(connect: Any, cluster: Cluster, key: str) -> None:
    with Gateway(cluster.endpoints[0]) as gateway, connect(gateway.address, retries=0, **DIRECT) as client:
        warm_up(client)
        gateway.scripts.append(lambda _: b"")
        with pytest.raises(holdfast.Deadline) as late:
            client.set(key, "1", timeout=1.5)
    assert late.value.applied is holdfast.Applied.UNKNOWN


def leaderless(message: bytes) -> bytes:
    (call,) = v1.ExchangeRequest.FromString(message[5:]).calls
    error = v1.KeyError(code=grpc.StatusCode.UNAVAILABLE.value[0], reason="NO_LEADER", metadata={"applied": "no"})
    return frame(v1.ExchangeResponse(replies=[v1.ExchangeReply(id=call.id, error=error)]))


@pytest.mark.parametrize("script", [leaderless, lambda _: b""], ids=["isolated", "frozen"])
def test_write_leaves_a_failed_stream_behind_one_address(
    connect: Any, cluster: Cluster, key: str, script: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the stream leads to the failed node, so gRPC's connection says nothing about it."""
    with Gateway(cluster.endpoints[0]) as gateway, connect(gateway.address, **DIRECT) as client:
        warm_up(client)
        monkeypatch.setattr("holdfast.attempt._CHECK_INTERVAL", 0.2)
        gateway.scripts.append(script)
        assert client.set(key, "1", if_absent=True, timeout=600).version
        assert not gateway.scripts and client.get(key).value == b"1"


def test_interrupt_within_a_frame_spoils_no_later_call(
    cluster: Cluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = Wire.read

    def interrupted(wire: Wire) -> Any:
        messages = read(wire)
        if wire.is_receiving:
            monkeypatch.setattr(Wire, "read", read)
            raise KeyboardInterrupt
        return messages

    with Gateway(cluster.endpoints[0]) as gateway, holdfast.Client(gateway.address, **DIRECT) as client:
        client.set(key, "1")
        warm_up(client)
        monkeypatch.setattr("holdfast.attempt._CHECK_INTERVAL", PATIENCE)
        monkeypatch.setattr(Wire, "read", interrupted)
        gateway.scripts.append(lambda _: frame(bytes(100))[:50])
        with pytest.raises(KeyboardInterrupt):
            client.get(key)
        warm_up(client)
        assert client.get(key).value == b"1"
