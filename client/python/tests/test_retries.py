"""What is sent again, and what is not."""

from __future__ import annotations

import pickle
from datetime import timedelta
from typing import Any

import grpc
import pytest
from cluster import PATIENCE
from scripted import Node, Refusal

import holdfast
from holdfast import Applied, Token
from holdfast.v1 import cache_pb2 as v1

FOUND = v1.GetResponse(answer=v1.Answer(value=b"1", state=v1.STATE_FRESH))
STORED = v1.SetResponse(version=7)
UNAVAILABLE, EXHAUSTED = grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED
FAILED = grpc.StatusCode.FAILED_PRECONDITION


def test_a_write_that_may_have_happened_is_sent_again_under_its_name(connect: Any) -> None:
    refusals = [
        Refusal(UNAVAILABLE, "NO_QUORUM", 0.01, applied="unknown"),
        Refusal(UNAVAILABLE, "NO_LEADER", applied="no"),
    ]
    with Node([*refusals, STORED]) as node, connect(node.address) as client:
        assert client.set("k", "1").version == 7
        first, *others = [request.request_id for request in node.requests]
        assert others == [first] * 2 and first.seq == 1
        client.set("k", "2")
        assert node.requests[-1].request_id == v1.RequestId(client=first.client, seq=2, done_below=2)


def test_a_write_goes_to_the_leader_that_is_named(connect: Any) -> None:
    with (
        Node([STORED]) as leader,
        Node([Refusal(UNAVAILABLE, "NO_LEADER", applied="no", leader=leader.address)]) as node,
    ):
        for follows, asked in ((True, 1), (False, 0)):
            leader.requests.clear()
            with connect(node.address, follow_leader=follows, retries=1) as client:
                try:
                    client.set("k", "1")
                except holdfast.Unavailable as error:
                    assert error.leader == leader.address and not follows
            assert len(leader.requests) == asked


@pytest.mark.parametrize(
    ("kind", "refusal"),
    [
        (holdfast.InvalidArgument, Refusal(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_FIELD", field="key")),
        (holdfast.NotBuilt, Refusal(grpc.StatusCode.UNIMPLEMENTED, "NOT_BUILT", field="key")),
        (holdfast.TooLarge, Refusal(EXHAUSTED, "TOO_LARGE", field="value")),
        (holdfast.DiskFull, Refusal(EXHAUSTED, "DISK_FULL")),
        (holdfast.Overloaded, Refusal(EXHAUSTED, "OVERLOADED")),
        (holdfast.Conflict, Refusal(FAILED, "VERSION_CONFLICT", version="3")),
        (holdfast.LeaseLost, Refusal(FAILED, "LEASE_LOST")),
        (holdfast.Internal, Refusal(grpc.StatusCode.INTERNAL, "INTERNAL")),
        (holdfast.UpstreamFailed, Refusal(UNAVAILABLE, "UPSTREAM_FAILED", upstream="u", status="503")),
        (holdfast.Deadline, Refusal(grpc.StatusCode.DEADLINE_EXCEEDED, "DEADLINE")),
    ],
)
def test_what_is_permanent_is_not_tried_again(connect: Any, kind: type[holdfast.Error], refusal: Refusal) -> None:
    with Node([refusal]) as node, connect(node.address) as client:
        with pytest.raises(kind) as error:
            client.set("k", "1")
        assert len(node.requests) == 1
    assert (error.value.reason, error.value.applied) == (refusal.reason, Applied.UNKNOWN)
    again = pickle.loads(pickle.dumps(error.value))
    assert type(again) is kind and vars(again) == vars(error.value)


def test_a_full_node_is_asked_again_when_it_says_and_not_for_ever(connect: Any) -> None:
    with Node([Refusal(EXHAUSTED, "OVERLOADED", 0.01)]) as node, connect(node.address) as client:
        with pytest.raises(holdfast.Overloaded) as error:
            client.get("k")
        assert error.value.retry_after == timedelta(seconds=0.01)
        assert len(node.requests) == 3


def test_a_value_that_somebody_makes_is_made_by_nobody_else(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # A request that times out this soon is no outage, so the caller keeps waiting for the holder.
    monkeypatch.setattr("holdfast.loading.outage._SILENCE_SECONDS", 2 * PATIENCE)
    miss = v1.Answer(state=v1.STATE_MISS)
    held = v1.GetResponse(answer=miss, lease=v1.Lease(state=v1.LEASE_STATE_HELD, expires_in_ms=60_000))
    late = Refusal(grpc.StatusCode.DEADLINE_EXCEEDED, "DEADLINE")
    with Node([v1.GetResponse(answer=miss), held, late]) as node, connect(node.address) as client:
        with pytest.raises(holdfast.Deadline):
            client.get_or_load("k", lambda: "another", timeout=0.5)
        assert len(node.requests) < 30
    with Node([v1.GetResponse(answer=miss), held, late, FOUND]) as node, connect(node.address) as client:
        assert client.get_or_load("k", lambda: "another", timeout=PATIENCE) == FOUND.answer.value
        assert len(node.requests) == 4


def test_a_session_from_before_a_restore_is_let_go(connect: Any) -> None:
    with Node([Refusal(FAILED, "TOKEN_EPOCH"), FOUND]) as node, connect(node.address) as client:
        client.see(Token(1, {0: 5}))
        with pytest.raises(holdfast.TokenEpoch):
            client.get("k")
        assert client.get("k").value == b"1"
        assert [Token.decode(request.token) for request in node.requests] == [Token(1, {0: 5}), Token()]


def test_a_proxys_error_says_nothing_of_what_became_of_a_write(connect: Any) -> None:
    refusal = Refusal(grpc.StatusCode.UNKNOWN, "")
    refusal.status.Clear()
    with Node([refusal]) as node, connect(node.address) as client, pytest.raises(holdfast.Internal) as error:
        client.set("k", "1")
    assert (error.value.applied, error.value.reason) == (Applied.UNKNOWN, "UNKNOWN")
