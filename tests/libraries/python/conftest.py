"""Fixtures of the Python libraries' tests."""

from collections.abc import Iterator

import pytest
import redis


@pytest.fixture
def client(url: str) -> Iterator[redis.Redis]:
    with redis.from_url(url) as client:
        yield client
