"""Arguments keep the meaning that they had at the call."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, until

import holdfast


@dataclass
class Query:
    names: list[str]


class SlotsQuery:
    __slots__ = ("names",)

    def __init__(self, names: list[str]) -> None:
        self.names = names


def name_of(query: Any) -> str:
    return (query["names"] if isinstance(query, dict) else query.names)[0]


@pytest.mark.parametrize("kind", [dict, Query, SlotsQuery, SimpleNamespace])
@pytest.mark.parametrize("trigger", ["__call__", "invalidate"])
def test_a_refresh_uses_the_arguments_of_its_call(client: holdfast.Client, key: str, kind: Any, trigger: str) -> None:
    changed, sentinel = threading.Event(), object()

    @client.cached(
        key=lambda query, _: f"{key}/{name_of(query)}",
        tags=lambda query, _: [key + name_of(query)],
        stale_while_revalidate=600,
    )
    def orders(query: Any, resources: list[Any]) -> str:
        assert resources[0].wait(PATIENCE) and resources[1] is sentinel
        return name_of(query)

    names = ["first"]
    orders.set(kind(names=names), [], "old")
    client.invalidate(f"{key}/first")
    getattr(orders, trigger)(kind(names=names), [changed, sentinel])
    names[0] = "second"
    changed.set()
    until("it is refreshed", lambda: client.get(f"{key}/first").value != b'"old"')
    assert client.get(f"{key}/first").value == b'"first"'
    client.delete_many(tag=f"{key}first")
    assert client.get(f"{key}/first").value is None


def test_a_refresh_keeps_the_identity_of_a_constant(client: holdfast.Client, key: str) -> None:
    gold = SlotsQuery(["gold"])
    price = client.cached(key=key, stale_while_revalidate=600)(lambda tier: 10 if tier == gold else 100)
    price.set(gold, 0)
    client.invalidate(key)
    assert price(gold) == 0
    until("it is refreshed", lambda: client.get(key).value != b"0")
    assert client.get(key).value == b"10"


def test_a_result_is_dropped_if_a_shared_object_changes_its_key(client: holdfast.Client, key: str) -> None:
    changed = threading.Event()

    class Shop:
        name = "first"

        @client.cached(key=key + "/{self.name}", stale_while_revalidate=600)
        def title(self) -> str:
            assert changed.wait(PATIENCE)
            return self.name

    shop = Shop()
    shop.title.set("old")
    client.invalidate(f"{key}/first")
    assert shop.title() == "old"
    shop.name = "second"
    changed.set()
    until("the refresh ends", lambda: all(thread.name != "holdfast" for thread in threading.enumerate()))
    assert Shop().title.raw_get().value == "old"
    assert Shop().title() == "first"


def test_arguments_that_cannot_be_copied_are_used_in_the_foreground(client: holdfast.Client, key: str) -> None:
    class Uncopyable(Query):
        def __deepcopy__(self, memo: Any) -> Any:
            raise TypeError("not copyable")

    cached = client.cached(key=key, stale_while_revalidate=600)(name_of)
    cached.set(None, "old")
    client.invalidate(key)
    assert cached(Uncopyable(["new"])) == "new"


WRITERS = {
    "set": lambda client, key: client.set(key, "1", tags=key),
    "lease": lambda client, key: client.lease(key).lease.complete("1", tags=key),
    "get_or_load": lambda client, key: client.get_or_load(key, lambda: "1", tags=key),
    "template": lambda client, key: client.cached(key=key, tags="{tag}")(lambda tag: 1)(key),
    "function": lambda client, key: client.cached(key=key, tags=lambda: key)(lambda: 1)(),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_string_is_one_tag(client: holdfast.Client, key: str, writer: str) -> None:
    WRITERS[writer](client, key)
    client.delete_many(tag=key[0])
    assert client.get(key).value == b"1"
    client.delete_many(tag=key)
    assert client.get(key).value is None


def test_a_string_is_one_key(connect: Any, cluster: Cluster, key: str) -> None:
    with connect(cluster.endpoints, timeout=PATIENCE) as client:
        client.set(key, "1")
        for keys in (key, key.encode(), [key], iter([key])):
            assert [answer.value for answer in client.batch_get(keys).results] == [b"1"]
