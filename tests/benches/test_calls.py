"""Checks that each row of the `calls` part causes the origin calls that it claims, and fails if it does not.

HOLDFAST_BIN names the directory that holds `holdfast` and `holdfastd`.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from compare.__main__ import parse_options
from compare.parts.calls import regions
from compare.parts.calls.rows import ROWS, CallRow
from compare.parts.calls.sides import Side, fill, start_builds
from compare.settings import HOLDFAST, Settings
from harness import holdfast, relay
from harness.origin import Origin
from harness.process import free_ports, request
from harness.report import BenchmarkError

REQUESTS = 6


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return parse_options(["--build", str(Path(holdfast.under_test()).parent), "--directory", str(tmp_path)])[1]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def start(settings: Settings, row: CallRow, stack: ExitStack) -> Side:
    small = replace(row, nodes=1, resources=min(row.resources, REQUESTS))
    return start_builds(settings, small, stack)[HOLDFAST]


@pytest.mark.parametrize("name", ["miss-1k", "refresh-200", "refresh-304", "no-store", "write", "caller-1k", "graphql"])
def test_row_causes_its_calls(name: str, settings: Settings, stack: ExitStack) -> None:
    side = start(settings, ROWS[name], stack)
    fill([side], REQUESTS)
    side.connect(stack, 2, REQUESTS // 2)()
    side.check_end()


@pytest.mark.parametrize(
    ("row", "message"),
    [
        (replace(ROWS["caller-1k"], proxy={"per_caller": False}), "got 6 x unconditional read instead of no call"),
        (ROWS["refresh-304"], "got 6 x unconditional read instead of 6 x revalidation with 304"),
    ],
    ids=["hit-passes-through", "refresh-is-a-miss"],
)
def test_other_calls_fail_the_row(row: CallRow, message: str, settings: Settings, stack: ExitStack) -> None:
    side = start(settings, row, stack)
    # Stores the URLs of a hit, but none to refresh.
    side.fill(requests=0)
    with pytest.raises(BenchmarkError, match=message):
        side.connect(stack, 2, REQUESTS // 2)()


def test_call_through_a_far_leader_pays_the_round_trip(settings: Settings) -> None:
    [scenario] = [one for one in regions.SCENARIOS if one.upstream.get("fetch_from") == "leader"]
    [[name, p50, *_]] = regions.measure(replace(settings, rounds=1, seconds=1), scenario)
    assert name == HOLDFAST
    assert float(p50) > regions.ROUND_TRIP_MS / 2


def test_relay_adds_its_round_trip() -> None:
    [port], body = free_ports(1), "x" * 300_000
    with Origin(body.encode).in_thread() as origin, relay.delayed(port, origin.port, 0.2):
        started = time.monotonic()
        assert request(port, "GET", "/") == (200, body)
        assert time.monotonic() - started >= 0.2
