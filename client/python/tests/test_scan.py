"""A scan returns every key once and in order."""

from __future__ import annotations

import grpc
import pytest
from cluster import PATIENCE
from scripted import Refusal
from streaming import StreamingNode, items

import holdfast
from holdfast.v1 import cache_pb2 as v1


def part(*keys, last=False, cursor=b""):
    entries = [v1.ScanEntry(key=key) for key in keys]
    return v1.ScanResponse(entries=entries, next_cursor=cursor, replica=v1.Replica(node_id=1) if last else None)


def test_pages_cover_a_prefix(connect, cluster, key):
    keys = [f"{key}/{number}".encode() for number in range(7)]
    with connect(cluster.endpoints, timeout=PATIENCE) as client:
        assert client.scan(key).entries == ()
        for name in (*keys, f"{key}0"):
            client.set(name, name, tags=["scanned"], ttl=600)
        first = client.scan(f"{key}/", limit=4)
        assert [(entry.key, entry.value, entry.entry) for entry in first.entries] == [(k, k, None) for k in keys[:4]]
        second = client.scan(f"{key}/", cursor=first.next_cursor, keys_only=True, with_entries=True)
        assert [(entry.key, entry.value) for entry in second.entries] == [(k, None) for k in keys[4:]]
        assert second.next_cursor is None
        stored = second.entries[0].entry
        assert (stored.origin, stored.tags, stored.size_bytes) == ("PLAIN", ("scanned",), len(keys[4]))
        assert stored.fresh_until > stored.fetched_at
        assert [entry.key for entry in items(client, client.scan_iter(f"{key}/", limit=2))] == keys


def test_page_of_large_values_is_merged(client, key):
    for number in range(12):
        client.set(f"{key}/{number:02}", b"x" * 1_000_000)
    assert [len(entry.value) for entry in client.scan_iter(key)] == [1_000_000] * 12
    client.delete_many(prefix=key)


@pytest.mark.parametrize("end", [[], [Refusal(grpc.StatusCode.UNAVAILABLE, "NOT_READY")]], ids=["truncated", "error"])
def test_broken_page_is_read_again(connect, end):
    attempts = iter([[part(b"a"), *end], [part(b"a"), part(b"b", last=True)]])
    with StreamingNode(Scan=lambda _: next(attempts)) as node, connect(node.address, timeout=PATIENCE) as client:
        assert [entry.key for entry in client.scan().entries] == [b"a", b"b"]


def test_iterator_resumes_after_an_error(connect):
    pages = iter(
        [
            part(b"a", b"b", last=True, cursor=b"1"),
            part(last=True, cursor=b"2"),
            Refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED"),
            part(b"c", last=True),
        ]
    )
    with StreamingNode(Scan=lambda _: [next(pages)]) as node, connect(node.address, timeout=PATIENCE) as client:
        scan = client.scan_iter()
        entries = items(client, scan)
        assert (next(entries).key, scan.cursor) == (b"a", b"")
        assert (next(entries).key, scan.cursor) == (b"b", b"1")
        with pytest.raises(holdfast.PermissionDenied):
            next(entries)
        assert scan.cursor == b"2"
        assert [entry.key for entry in items(client, scan)] == [b"c"] and scan.cursor is None
    assert [request.cursor for request in node.opened] == [b"", b"1", b"2", b"2"]


def test_bad_arguments_are_named(client):
    for limit in (-1, 0, 1001):
        with pytest.raises(ValueError, match=f"limit {limit}"):
            client.scan(limit=limit)
    with pytest.raises(holdfast.InvalidArgument, match="cursor"):
        client.scan("prefix", cursor=b"\xff")
