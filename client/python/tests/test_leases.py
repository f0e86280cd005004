"""Values that only applications can make."""

from __future__ import annotations

from typing import Any

import pytest
from cluster import Cluster
from link import Link

import holdfast
from holdfast import Maker, State


def test_one_is_told_to_make_the_value(client: holdfast.Client, key: str) -> None:
    leased = client.lease(key, lease_timeout=30)
    assert leased.maker is Maker.CALLER
    other = client.lease(key, fetch_on_miss=False)
    assert (other.maker, other.lease, other.found.state) == (Maker.OTHER, None, State.PLACEHOLDER)

    leased.lease.complete("made", ttl=60, tags=[key])
    good = client.lease(key)
    assert (good.maker, good.found.value) == (Maker.NOBODY, b"made")
    assert client.invalidate_many(tag=key) and client.lease(key).maker is Maker.CALLER


def test_what_was_made_never_goes_over_what_was_set_meanwhile(client: holdfast.Client, key: str) -> None:
    lease = client.lease(key).lease
    client.set(key, "newer")
    with pytest.raises(holdfast.LeaseLost) as lost:
        lease.complete("older")
    assert lost.value.applied is holdfast.Applied.NO
    assert client.get(key).value == b"newer"


def test_an_abandoned_lease_goes_to_the_next_reader(client: holdfast.Client, key: str) -> None:
    assert client.lease(key).lease.abandon().existed
    with client.lease(key).lease:
        pass
    with pytest.raises(ZeroDivisionError), client.lease(key).lease:
        raise ZeroDivisionError
    after_failure = client.lease(key, fetch_on_miss=False)
    assert after_failure.maker is Maker.OTHER
    assert after_failure.found.answer.last_error.failure == "LEASE"


def test_who_waits_for_a_value_for_too_long_is_told(client: holdfast.Client, key: str) -> None:
    with client.lease(key).lease, pytest.raises(holdfast.Deadline):
        client.get_or_load(key, lambda: "another", timeout=1)


def test_without_a_cluster_each_caller_makes_its_own_and_soon(connect: Any, cluster: Cluster, key: str) -> None:
    link = Link(cluster.endpoints[0])
    # The timeout is longer than a test may take, so a call that waits for it fails the test.
    with connect(link.address, timeout=600, retries=10_000, follow_leader=False) as client:
        client.set(key, "1")
        link.cut()
        assert client.get_or_load(key, lambda: "made") == b"made"
