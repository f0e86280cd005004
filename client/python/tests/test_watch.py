"""Every change comes once and in order, whichever node tells of it."""

from __future__ import annotations

import asyncio
import threading

import pytest
from cluster import PATIENCE, Cluster
from link import Link

import holdfast
from holdfast import Cause


def changes(watch: holdfast.Watch, count: int) -> list[tuple[Cause, bytes | None]]:
    found: list[tuple[Cause, bytes | None]] = []
    while len(found) < count:
        found += [(event.cause, event.answer and event.answer.value) for event in next(watch).events]
    return found


def test_changes_of_a_key_are_told_with_their_cause(client: holdfast.Client, key: str) -> None:
    with client.watch(key, with_values=True) as watch:
        next(watch)
        client.set(key, "1", ttl=60, stale_while_revalidate=60)
        client.invalidate(key)
        client.delete(key)
        assert changes(watch, 3) == [(Cause.SET, b"1"), (Cause.INVALIDATE, None), (Cause.DELETE, None)]


def test_a_watch_goes_on_at_another_node_where_it_was(cluster: Cluster, client: holdfast.Client, key: str) -> None:
    link = Link(cluster.endpoints[0])
    with holdfast.Client([link.address, cluster.endpoints[1]]) as watcher:
        with watcher.watch(key, with_values=True) as watch:
            next(watch)
            client.set(key, "1")
            assert changes(watch, 1) == [(Cause.SET, b"1")]
            link.cut()
            client.set(key, "2")
            client.set(key, "3")
            assert changes(watch, 2) == [(Cause.SET, b"2"), (Cause.SET, b"3")]


def test_a_silent_node_is_left(cluster: Cluster, client: holdfast.Client, key: str) -> None:
    link = Link(cluster.endpoints[0])
    with holdfast.Client([link.address, cluster.endpoints[1]]) as watcher:
        with watcher.watch(key, with_values=True, progress_interval=0.1) as watch:
            next(watch)
            link.freeze()
            client.set(key, "1")
            assert changes(watch, 1) == [(Cause.SET, b"1")]
    link.cut()


def test_a_watch_begins_with_what_is_stored_or_after_a_token(client: holdfast.Client, key: str) -> None:
    first = client.set(f"{key}/a", "1", tags=[key])
    client.set(f"{key}/b", "2", tags=[key])
    with client.watch_many(prefix=f"{key}/", first_state=True, with_values=True) as watch:
        watched = next(watch)
        assert watched.begins
        events = list(watched.events)
        while watched.token is None:
            watched = next(watch)
            events += watched.events
        assert {(event.cause, event.key, event.answer.value) for event in events} == {
            (Cause.STORED, f"{key}/a".encode(), b"1"),
            (Cause.STORED, f"{key}/b".encode(), b"2"),
        }
    with client.watch_many(tag=key, after=first.token, with_values=True) as watch:
        assert changes(watch, 1) == [(Cause.SET, b"2")]


def test_a_watch_of_what_cannot_be_is_an_error_and_then_over(client: holdfast.Client) -> None:
    watch = client.watch("")
    with pytest.raises(holdfast.InvalidArgument):
        next(watch)
    assert list(watch) == []


def test_another_thread_can_end_a_watch(client: holdfast.Client, key: str) -> None:
    watch = client.watch(key)
    next(watch)
    threading.Timer(0.1, watch.close).start()
    assert all(not watched.events for watched in watch)


def test_in_an_event_loop_no_change_is_lost_where_waiting_is_given_up(cluster: Cluster, key: str) -> None:
    async def story() -> None:
        async with holdfast.aio.Client(cluster.endpoints) as client:
            watch = client.watch(key, with_values=True)
            await watch.__anext__()
            with pytest.raises(asyncio.TimeoutError):
                while True:
                    await asyncio.wait_for(watch.__anext__(), 0.1)
            await client.set(key, "1")
            async for watched in watch:
                if watched.events:
                    assert watched.events[0].answer.value == b"1"
                    break
            watch.close()

    asyncio.run(asyncio.wait_for(story(), 2 * PATIENCE))


def test_a_token_keeps_its_watch_hints_apart_from_what_it_has_seen() -> None:
    encoded = bytes.fromhex("0101 0008 81181e 801a05 801c08")
    token = holdfast.Token.decode(encoded)
    assert token.seen == {0: 8}
    assert token.encode() == holdfast.Token(1, {0: 2}).merge(token).encode() == encoded
    assert holdfast.Token.decode(encoded + bytes.fromhex("ff1f01")).encode() == encoded
