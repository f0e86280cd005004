"""Nodes that are gone, and nodes that fall silent."""

from __future__ import annotations

import asyncio
import multiprocessing
import socket
import time
from unittest import mock

import pytest
from cluster import PATIENCE, Cluster, until
from link import Link

import holdfast
from holdfast.attempt import Attempt

#: The most that a call may take beyond its time on a machine that has much else to do, in seconds.
SLACK = 10


def test_calls_go_to_another_endpoint_where_the_first_is_dead(cluster: Cluster, key: str) -> None:
    with socket.socket() as refuses, socket.create_server(("127.0.0.1", 0)) as silent:
        refuses.bind(("127.0.0.1", 0))
        for dead in (refuses, silent):
            endpoints = [f"127.0.0.1:{dead.getsockname()[1]}", *cluster.endpoints]
            with holdfast.Client(endpoints, timeout=PATIENCE, connect_timeout=0.3) as client:
                client.set(key, "1")
                assert client.get(key).value == b"1"


def test_reads_and_writes_go_on_when_the_node_that_answered_is_cut_off(cluster: Cluster, key: str) -> None:
    link = Link(cluster.endpoints[0])
    with holdfast.Client([link.address, *cluster.endpoints[1:]], timeout=PATIENCE, follow_leader=False) as client:
        client.set(key, "1")
        link.cut()
        assert client.get(key).value == b"1"
        client.set(key, "2")
        assert client.get(key).value == b"2"


def test_a_read_does_not_wait_for_a_node_that_fell_silent(cluster: Cluster, key: str) -> None:
    link = Link(cluster.endpoints[0])
    # The timeout is longer than a test may take, so a read that waits for it fails the test.
    with holdfast.Client([link.address, cluster.endpoints[1]], timeout=600, follow_leader=False) as client:
        client.set(key, "1")
        link.freeze()
        assert client.get(key).value == b"1"
    link.cut()


def test_a_write_that_nobody_took_changed_nothing(key: str) -> None:
    with socket.socket() as refuses:
        refuses.bind(("127.0.0.1", 0))
        with holdfast.Client(f"127.0.0.1:{refuses.getsockname()[1]}", timeout=1) as client:
            began = time.monotonic()
            with pytest.raises(holdfast.Connect) as error:
                client.set(key, "1")
            assert time.monotonic() - began < 1 + SLACK
    assert error.value.applied is holdfast.Applied.NO and error.value.is_retryable


def test_write_is_not_sent_again_until_a_connection_succeeds(key: str) -> None:
    """A request that starts just before the deadline would time out, and make the outcome unknown."""
    with socket.socket() as refuses, mock.patch("holdfast.call.Attempt", wraps=Attempt) as attempts:
        refuses.bind(("127.0.0.1", 0))
        client = holdfast.Client(f"127.0.0.1:{refuses.getsockname()[1]}", timeout=5)
        with client, pytest.raises(holdfast.Connect):
            client.set(key, "1")
    assert attempts.call_count == 1


def test_a_write_without_an_answer_may_have_happened_and_says_so(cluster: Cluster, key: str) -> None:
    link = Link(cluster.endpoints[0])
    with holdfast.Client(link.address, timeout=1, follow_leader=False) as client:
        client.get(key, timeout=PATIENCE)
        link.freeze()
        began = time.monotonic()
        with pytest.raises(holdfast.Error) as error:
            client.set(key, "1")
        assert time.monotonic() - began < 1 + SLACK
    assert error.value.applied is holdfast.Applied.UNKNOWN and error.value.is_retryable
    link.cut()


def _write_and_read(client: holdfast.Client, key: str) -> None:
    for number in range(10):
        client.set(f"{key}/{number}", "child")
    assert client.get(f"{key}/9").value == b"child"


def test_a_forked_process_goes_on_with_a_client_of_its_parent(client: holdfast.Client, key: str) -> None:
    client.set(key, "parent")
    child = multiprocessing.get_context("fork").Process(target=_write_and_read, args=(client, key))
    child.start()
    # Were their mutations of the same names, only one of two would happen.
    for number in range(10):
        client.set(f"{key}/parent/{number}", "parent")
    child.join(30)
    assert child.exitcode == 0
    for number in range(10):
        assert client.get(f"{key}/{number}").value == b"child"
        assert client.get(f"{key}/parent/{number}").value == b"parent"


def test_fork_is_safe_while_the_first_endpoint_is_dialled(cluster: Cluster, key: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [f"127.0.0.1:{silent.getsockname()[1]}", cluster.endpoints[0]]
        with holdfast.Client(endpoints, timeout=PATIENCE, connect_timeout=PATIENCE, follow_leader=False) as client:
            until("the silent endpoint is dialled", lambda: client.get(key) and holdfast.threads._dials)
            child = multiprocessing.get_context("fork").Process(target=_write_and_read, args=(client, key))
            child.start()
            assert not holdfast.threads._dials
            child.join(PATIENCE)
    assert child.exitcode == 0


def test_a_fork_that_an_event_loop_does_not_survive_is_said(cluster: Cluster, key: str) -> None:
    async def read(client: holdfast.aio.Client) -> None:
        await client.get(key)

    def read_in_child(client: holdfast.aio.Client) -> None:
        with pytest.raises(RuntimeError, match="forked"):
            asyncio.run(read(client))

    client = holdfast.aio.Client(cluster.endpoints)
    asyncio.run(read(client))
    child = multiprocessing.get_context("fork").Process(target=read_in_child, args=(client,))
    child.start()
    child.join(30)
    assert child.exitcode == 0
    asyncio.run(client.close())


def test_writes_find_the_leader(cluster: Cluster, key: str) -> None:
    for endpoint in cluster.endpoints:
        with holdfast.Client(endpoint) as client:
            until("the leader answers", lambda: client.set(key, "1").replica.role is holdfast.Role.LEADER)
