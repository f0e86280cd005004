"""Transactions, counters and atomic reads."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import grpc
import pytest
from cluster import PATIENCE, Cluster
from scripted import Node, Refusal

import holdfast
from holdfast import Applied, TxnCompare, TxnOp
from holdfast.v1 import txn_pb2


@pytest.fixture
def client(connect: Any, cluster: Cluster) -> Any:
    with connect(cluster.endpoints, timeout=PATIENCE) as client:
        yield client


def test_counter_keeps_its_first_ttl(client: Any, key: str) -> None:
    assert client.incr(key, ttl=600).value == 1
    assert client.incr(key, -5, ttl=86_400).value == -4
    counter = client.incr(key, 0)
    answer = client.get(key).answer
    assert (counter.value, answer.value, answer.version) == (-4, b"-4", counter.version)
    assert answer.ttl <= timedelta(seconds=600)


def test_concurrent_increments_are_exact(cluster: Cluster, key: str) -> None:
    with holdfast.Client(cluster.endpoints, timeout=PATIENCE) as client, ThreadPoolExecutor(8) as pool:
        values = pool.map(lambda _: client.incr(key).value, range(200))
        assert sorted(values) == list(range(1, 201))


@pytest.mark.parametrize(("value", "kind"), [("text", holdfast.NotInteger), (str(2**63 - 1), holdfast.Overflow)])
def test_failed_operation_aborts_unless_told_to_continue(client: Any, key: str, value: str, kind: type) -> None:
    client.set(key, value)
    with pytest.raises(kind):
        client.incr(key)
    ops = [TxnOp.set(f"{key}/other", "1"), TxnOp.add(key, 1)]
    with pytest.raises(kind) as raised:
        client.txn(then=ops)
    assert (raised.value.field, raised.value.applied) == ("then[1]", Applied.NO)
    assert client.get(f"{key}/other", consistency=holdfast.Consistency.LINEARIZABLE).value is None

    written, failed = client.txn(then=ops, continue_on_error=True).results
    assert written.written and isinstance(failed, kind)
    assert client.atomic_get([key, f"{key}/other"]).values == (value.encode(), b"1")


def test_comparisons_choose_the_branch(client: Any, key: str) -> None:
    stored = client.set(key, "v")
    version = stored.version
    for holds, fails in [
        (TxnCompare.version_equals(key, version), TxnCompare.version_equals(key, 0)),
        (TxnCompare.version_not_equals(key, 0), TxnCompare.version_not_equals(key, version)),
        (TxnCompare.version_less(key, version + 1), TxnCompare.version_less(key, version)),
        (TxnCompare.version_greater(key, version - 1), TxnCompare.version_greater(key, version)),
        (TxnCompare.value_equals(key, "v"), TxnCompare.value_equals(key, "")),
        (TxnCompare.exists(key), TxnCompare.absent(key)),
        (TxnCompare.unchanged_since(key, version), TxnCompare.unchanged_since(key, version - 1)),
    ]:
        outcome = client.txn(compare=[holds], otherwise=[TxnOp.get(key)])
        assert outcome and outcome.results == (), holds
        outcome = client.txn(compare=[holds, fails], then=[TxnOp.delete(key)], otherwise=[TxnOp.get(key)])
        assert not outcome and outcome.results[0].answer.value == b"v", fails


def test_operations_see_earlier_ones(client: Any, key: str) -> None:
    outcome = client.txn(
        then=[
            TxnOp.set(key, "no", if_present=True),
            TxnOp.set(key, b"\xff", if_absent=True),
            TxnOp.append(key, "ab"),
            TxnOp.touch(key, ttl=600),
            TxnOp.get(key),
            TxnOp.invalidate(f"{key}/absent"),
        ]
    )
    skipped, created, appended, touched, read, invalidated = outcome.results
    assert (skipped.written, created.written, appended.number, touched.existed) == (False, True, 3, True)
    assert (read.answer.value, invalidated.existed) == (b"\xffab", False)
    stored, absent = client.atomic_get([key, f"{key}/absent"]).answers
    assert (stored.version, absent.state) == (outcome.revision, holdfast.State.MISS)
    assert stored.ttl <= timedelta(seconds=600)


def test_scripted_retry_keeps_its_request_id_and_shows_dropped_results(connect: Any) -> None:
    lost = Refusal(grpc.StatusCode.UNAVAILABLE, "NO_QUORUM", 0.01, applied="unknown")
    dropped = txn_pb2.TxnResponse(succeeded=True, revision=7, results_dropped=True)
    with Node([lost, dropped]) as node, connect(node.address) as client:
        outcome = client.txn(then=[TxnOp.add("a", 1), TxnOp.get("b")])
        assert (outcome.succeeded, outcome.results, outcome.revision) == (True, None, 7)
        first, second = node.requests
        assert first == second and first.request_id.seq == 1


def test_scripted_cross_slot_has_its_own_type(connect: Any) -> None:
    refusal = Refusal(grpc.StatusCode.INVALID_ARGUMENT, "CROSS_SLOT", applied="no")
    with Node([refusal]) as node, connect(node.address) as client, pytest.raises(holdfast.CrossSlot):
        client.atomic_get(["a", "b"])


def test_scripted_node_gets_no_invalid_request(connect: Any) -> None:
    with Node([txn_pb2.TxnResponse()]) as node, connect(node.address) as client:
        with pytest.raises(holdfast.TooLarge):
            client.txn(then=[TxnOp.set("k", bytes(4 << 20))] * 2)
        with pytest.raises(ValueError):
            client.incr("k", 2**63)
        with pytest.raises(TypeError):
            TxnOp.set("k", 5)
        with pytest.raises(TypeError):
            TxnOp.add("k", None)
        assert not node.requests
