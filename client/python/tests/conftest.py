"""What tests are given."""

from __future__ import annotations

import asyncio
import inspect
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from cluster import PATIENCE, Cluster

import holdfast
from holdfast.race import race

#: Tests do not wait for disks, nor for a second between two refreshes.
CONFIGURATION = "{storage: {engine: memory}, policy_defaults: {min_refresh_interval: 1ms}}"


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    cluster = Cluster(CONFIGURATION)
    yield cluster
    cluster.stop()


@pytest.fixture
def client(cluster: Cluster) -> Iterator[holdfast.Client]:
    """Of all nodes."""
    with holdfast.Client(cluster.endpoints, timeout=PATIENCE) as client:
        yield client


class Awaited:
    """The client for asyncio, called as if it blocked."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._client = holdfast.aio.Client(*args, **kwargs)
        self._loop = asyncio.new_event_loop()

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._client, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            result = member(*args, **kwargs)
            return self._loop.run_until_complete(result) if inspect.isawaitable(result) else result

        return call if callable(member) else member

    def __enter__(self) -> Awaited:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
        self._loop.close()


@pytest.fixture(params=[holdfast.Client, Awaited], ids=["threads", "asyncio"])
def connect(request: pytest.FixtureRequest) -> Any:
    """Makes a client, one of each kind in turn."""
    return request.param


@pytest.fixture
def whole_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a slow machine from adding attempts to a test that counts them."""
    monkeypatch.setattr("holdfast.attempt._CHECK_INTERVAL", PATIENCE)


@pytest.fixture
def patient_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a slow machine from making a responsive node look frozen."""
    monkeypatch.setattr("holdfast.stall.race", lambda nodes, probe, sleep, _: race(nodes, probe, sleep, PATIENCE))


@pytest.fixture
def patient_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a slow machine from making an upgrade look refused."""
    monkeypatch.setattr("holdfast.exchange.wire.HANDSHAKE_SECONDS", PATIENCE)


@pytest.fixture
def key() -> str:
    """One that no other test has."""
    return f"test/{uuid.uuid4()}"
