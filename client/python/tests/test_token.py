"""What sessions have seen, in the bytes that the server and the Rust client write."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast import InvalidToken, Token
from holdfast.session import Session

GOLDEN = bytes.fromhex((Path(__file__).parents[3] / "tests/golden/client/token.1").read_text())


def test_a_token_is_the_servers() -> None:
    token = Token(3, {0: 300, 7: 1})
    assert token.encode() == GOLDEN
    assert Token.decode(GOLDEN) == token
    assert Token.parse(token.export()) == token


def test_read_of_an_old_entry_moves_only_the_watch_start() -> None:
    read = Token.decode(bytes.fromhex("0101 0005 801664"))
    merged = Token(1, {0: 7}).merge(read)
    assert merged.seen == {0: 7}
    assert merged.encode() == bytes.fromhex("0101 0007 801664")


def test_hint_of_a_lagging_read_is_no_shard() -> None:
    encoded = bytes.fromhex("0101 0005 80148a808032 80165a")
    token = Token.decode(encoded)
    assert token.seen == {0: 5}
    assert Token(1, {0: 5}).merge(token).encode() == encoded


def test_merging_never_forgets() -> None:
    one, other = Token(1, {0: 5, 1: 1}), Token(1, {0: 3, 2: 9})
    assert one.merge(other) == other.merge(one) == Token(1, {0: 5, 1: 1, 2: 9})
    later = Token(2, {0: 1})
    assert one.merge(later) == later.merge(one) == later
    assert Token().merge(one) == one and not Token()


def test_session_sends_its_merged_token_without_watch_only_hints() -> None:
    session = Session()
    assert session.for_read() == b""
    for token in ("0101 0705 801864", "0101 0007 801664", "0101 0003 0706", "0100 0009"):
        session.see_encoded(bytes.fromhex(token))
    assert session.for_read() == bytes.fromhex("0101 0007 0706 801664")
    assert session.token.encode() == bytes.fromhex("0101 0007 0706 801664 801864")
    session.forget_epoch(1)
    assert session.for_read() == b""


@pytest.mark.parametrize(
    "data",
    [b"\x02", b"\x01", b"\x01\x80", b"\x01\x01\x00", b"\x01\x01\x00\x05\x00\x06", b"\x01" + b"\xff" * 10 + b"\x01"],
)
def test_what_is_no_token_is_refused(data: bytes) -> None:
    with pytest.raises(InvalidToken):
        Token.decode(data)
