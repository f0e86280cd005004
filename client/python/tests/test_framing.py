"""The parsers of an upgraded connection, on any split of valid and invalid bytes."""

from __future__ import annotations

import os
import random

import pytest
from gateway import frame

from holdfast.contract import MESSAGE_BYTES_MAX
from holdfast.exchange.framing import End, FrameReader, upgrade_headers
from holdfast.exchange.sent import BULK, TRACKED, encode_call
from holdfast.v1 import cache_pb2 as v1

SEED = os.environ.get("HOLDFAST_SEED") or "0"
SWITCHED = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: holdfast-exchange\r\nHoldfast-Shard-Leaders: a;b\r\n\r\n"


def parse(data: bytes, rng: random.Random) -> tuple[list[v1.ExchangeResponse], End | None]:
    reader, messages = FrameReader(), []
    while data and not reader.end:
        assert 16 << 10 <= len(reader.space) <= MESSAGE_BYTES_MAX + (32 << 10), f"seed {SEED}"
        count = min(len(data), len(reader.space), rng.choice([1, 4, 7, 1000, 1 << 20]))
        reader.space[:count], data = data[:count], data[count:]
        messages += reader.take(count)
    return messages, reader.end


def random_messages(rng: random.Random, sizes: list[int]) -> list[v1.ExchangeResponse]:
    return [v1.ExchangeResponse(token=rng.randbytes(rng.choice(sizes))) for _ in range(rng.randrange(6))]


@pytest.mark.parametrize(
    ("last", "is_clean"),
    [
        (frame(b"grpc-status: 0\r\n", 0x80), True),
        (frame(b"grpc-message: no\r\ngrpc-status: 14\r\n", 0x80), False),
        (frame(b"\xff", 0x80), False),
        (frame(b"", 1), False),
        (frame(b"\xff\xff"), False),
        (b"\0\xff\xff\xff\xff", False),
    ],
    ids=["trailers", "error", "bad trailers", "bad flags", "bad message", "huge length"],
)
def test_messages_before_the_end_survive_any_split(last: bytes, is_clean: bool) -> None:
    rng = random.Random(SEED)
    for _ in range(30):
        sent = random_messages(rng, [0, 1, 300, 16_380, 32_760, 300_000])
        messages, end = parse(b"".join(map(frame, sent)) + last + frame(b""), rng)
        assert messages == sent and end and end.is_clean is is_clean, f"seed {SEED}"


def test_corrupt_bytes_parse_alike_in_any_split() -> None:
    rng, ended = random.Random(SEED), 0
    for _ in range(300):
        data = bytearray(b"".join(map(frame, random_messages(rng, [0, 3, 9]))) + frame(b""))
        data[rng.randrange(len(data))] = rng.randrange(256)
        first, second = parse(bytes(data), rng), parse(bytes(data), rng)
        assert first == second, f"seed {SEED}"
        ended += first[1] is not None
    assert 30 < ended < 300, f"seed {SEED}"


@pytest.mark.parametrize("size", [0, 120, 20_000])
def test_encoded_calls_merge_into_one_request(size: int) -> None:
    write, read = v1.SetRequest(value=bytes(size)), v1.GetRequest(key=b"k")
    encoded = encode_call(2**40, "set", write, BULK, 1e12) + encode_call(1, "get", read, TRACKED, 0)
    assert list(v1.ExchangeRequest.FromString(encoded).calls) == [
        v1.ExchangeCall(id=2**40, timeout_ms=2**32 - 1, set=write),
        v1.ExchangeCall(id=1, timeout_ms=1, get=read, track=True, value_bytes_max=128 << 10),
    ]


def test_upgrade_is_complete_only_with_its_last_byte() -> None:
    assert [upgrade_headers(SWITCHED[:length]) for length in range(len(SWITCHED))] == [None] * len(SWITCHED)
    assert upgrade_headers(SWITCHED)["holdfast-shard-leaders"] == "a;b"


@pytest.mark.parametrize(
    "response",
    [b"HTTP/1.1 404", b"\0\0\x06\x04", SWITCHED.replace(b"holdfast-exchange", b"h2c"), SWITCHED[:-2] + bytes(70_000)],
    ids=["status", "HTTP/2", "protocol", "endless"],
)
def test_other_responses_refuse_the_upgrade(response: bytes) -> None:
    with pytest.raises(ConnectionError):
        upgrade_headers(response)
