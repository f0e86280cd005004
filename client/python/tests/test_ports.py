"""Clusters of different test processes cannot get the same ports."""

import contextlib
import random
import socket

from cluster import reserve_block


def test_searches_from_the_same_block_get_different_ones(monkeypatch):
    monkeypatch.setattr(random.SystemRandom, "randrange", lambda *_: 0)
    with contextlib.ExitStack() as stack:
        firsts = {stack.enter_context(reserve_block()).getsockname()[1] for _ in range(3)}
    assert len(firsts) == 3
    assert firsts <= set(range(10_000, 32_000, 100))


def test_block_with_a_leftover_server_is_skipped(monkeypatch):
    with reserve_block() as block:
        first = block.getsockname()[1]
        leftover = socket.create_server(("127.0.0.1", first + 1))
    monkeypatch.setattr(random.SystemRandom, "randrange", lambda *_: (first - 10_000) // 100)
    with leftover, reserve_block() as block:
        assert block.getsockname()[1] != first
