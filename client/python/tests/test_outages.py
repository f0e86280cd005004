"""The client leaves a lost region, and does not wait for a leader that has long been gone."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from datetime import timedelta

import grpc
import pytest
from cluster import PATIENCE
from link import Link
from scripted import Node, Refusal

import holdfast
from holdfast.v1 import cache_pb2 as v1

FOUND = v1.GetResponse(answer=v1.Answer(value=b"1", state=v1.STATE_FRESH))
STORED = v1.SetResponse(version=7)
#: Longer than a test may take, so a call that waits for a dead endpoint fails it.
NEVER = 600


def leaderless(seconds):
    return Refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER", 0.01, applied="no", leaderless_ms=str(seconds * 1000))


@pytest.fixture
def silent():
    """Three endpoints that accept connections and never respond."""
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        yield [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


def test_new_client_does_not_wait_for_dead_endpoints(connect, silent):
    with Node([FOUND, STORED]) as node:
        endpoints = [*silent, node.address]
        with connect(endpoints, timeout=NEVER, connect_timeout=NEVER) as client:
            assert client.get("k").value == b"1"
        with connect(endpoints, timeout=NEVER, connect_timeout=NEVER) as client:
            assert client.set("k", "1").version == 7
        assert len(node.requests) == 2


def test_running_client_leaves_a_lost_region(connect, silent):
    with Node([FOUND]) as lost, Node([FOUND]) as survivor:
        lost_link, survivor_link = Link(lost.address), Link(survivor.address)
        survivor_link.freeze()
        endpoints = [lost_link.address, *silent, survivor_link.address]
        with connect(endpoints, timeout=NEVER, connect_timeout=NEVER) as client:
            client.get("k")
            survivor_link.thaw()
            lost_link.freeze()
            for _ in range(10):
                assert client.get("k").value == b"1"
        assert (len(lost.requests), len(survivor.requests)) == (1, 10)
        lost_link.cut()
        survivor_link.cut()


def test_long_outage_fails_after_one_round(connect, silent):
    with Node([leaderless(2 * NEVER)]) as node:
        with connect([*silent, node.address], timeout=NEVER, connect_timeout=NEVER) as client:
            with pytest.raises(holdfast.Unavailable) as error:
                client.set("k", "1")
        assert len(node.requests) == 1
    assert (error.value.reason, error.value.applied) == ("NO_LEADER", holdfast.Applied.NO)
    assert error.value.leaderless_for == timedelta(seconds=2 * NEVER)


def test_write_moves_from_an_isolated_node_to_the_majority(connect, monkeypatch):
    monkeypatch.setattr("holdfast.call._PROMPT_RESPONSE", PATIENCE)
    monkeypatch.setattr("holdfast.race._HEAD_START", PATIENCE)
    with Node([leaderless(NEVER)]) as isolated, Node([STORED]) as connected:
        with connect([isolated.address, connected.address], timeout=PATIENCE) as client:
            assert client.set("k", "1").version == 7
        assert len(isolated.requests) == 1


def test_longer_timeout_outlasts_the_retry_limit(connect):
    with Node([leaderless(11)] * 4 + [STORED]) as node, connect(node.address, timeout=PATIENCE, retries=1) as client:
        assert client.set("k", "1").version == 7
        assert len(node.requests) == 5


def test_read_can_refuse_stale_service(connect):
    with Node([FOUND]) as node, connect(node.address) as client:
        client.get("k")
        client.get("k", fail_behind=True)
        client.get("k", serve_behind=True)
        with pytest.raises(ValueError, match="only one"):
            client.get("k", fail_behind=True, serve_behind=True)
    sent = [request.on_behind for request in node.requests]
    assert sent == [v1.ON_BEHIND_UNSPECIFIED, v1.ON_BEHIND_ERROR, v1.ON_BEHIND_SERVE]


def test_reads_return_to_a_first_endpoint_that_was_slow_to_connect(connect):
    with Node([FOUND]) as first, Node([FOUND]) as second:
        slow = Link(first.address)
        slow.freeze()
        with connect([slow.address, second.address], timeout=PATIENCE, connect_timeout=NEVER) as client:
            client.get("k")
            assert len(second.requests) == 1
            slow.thaw()
            deadline = time.monotonic() + PATIENCE
            while not first.requests:
                assert time.monotonic() < deadline, "reads stayed with the second endpoint"
                client.get("k")
                time.sleep(0.01)
        slow.cut()


@pytest.mark.parametrize("serving", [0, 1], ids=["first endpoint", "first endpoint still connecting"])
def test_one_read_stalls_when_a_connected_region_goes_silent(connect, monkeypatch, serving):
    stalled = []
    no_answer = holdfast.call.no_answer

    def record_stall(address, within):
        stalled.append(address)
        return no_answer(address, within)

    monkeypatch.setattr("holdfast.call.no_answer", record_stall)
    with Node([FOUND]) as lost, Node([FOUND]) as survivor, contextlib.ExitStack() as stack:
        region, survivor_link = [Link(lost.address) for _ in range(3)], Link(survivor.address)
        links = [*region, survivor_link]
        for link in links:
            stack.callback(link.cut)
            link.freeze()
        endpoints = [link.address for link in links]
        client = stack.enter_context(connect(endpoints, timeout=NEVER, connect_timeout=NEVER))

        # Every endpoint enters the first race, so the client also connects to those that it does not use.
        def thaw_once_all_race():
            if survivor_link.accepted.wait(PATIENCE):
                region[serving].thaw()

        threading.Thread(target=thaw_once_all_race, daemon=True).start()
        client.get("k", timeout=PATIENCE)
        for link in links[serving:]:
            link.thaw()
        for link in links[serving:]:
            assert link.responded.wait(PATIENCE)
        client.get("k", timeout=PATIENCE)

        for link in region:
            link.freeze()
        for _ in range(10):
            assert client.get("k").value == b"1"
            time.sleep(0.05)
        assert stalled == [region[serving].address]
        assert len(survivor.requests) == 10
