"""Checks that servers which start at the same time cannot lose their ports."""

import json
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from harness.ports import BLOCK_SIZE, BLOCKS, PortPool, free_ports, reserved_range
from harness.report import BenchmarkError

# Starts every search at the same block, so that only the reservation keeps processes apart.
TAKE_AND_HOLD = """
import random, sys
from harness.ports import free_ports, reserved_range
random.SystemRandom.randrange = lambda *_: 0
with reserved_range(99) as first:
    print([*range(first, first + 99), *free_ports(150)], flush=True)
    sys.stdin.read()
"""


def test_processes_get_different_ports():
    command = [sys.executable, "-B", "-c", TAKE_AND_HOLD]
    options = {"cwd": Path(__file__).parent, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ExitStack() as stack:
        processes = [stack.enter_context(subprocess.Popen(command, **options)) for _ in range(3)]
        ports = [port for process in processes for port in json.loads(process.stdout.readline())]
    assert len(set(ports)) == 3 * (99 + 150)
    assert all(10_000 < port < 32_000 and port % 100 for port in ports)


def test_concurrent_callers_get_different_ports():
    with closing(PortPool(20)) as pool, ThreadPoolExecutor(10) as threads:
        ports = [port for cluster in threads.map(pool.take, [18] * 100) for port in cluster]
    assert len(set(ports)) == 1800


def test_port_in_use_is_skipped():
    with closing(PortPool(1)) as pool:
        [taken] = pool.take(1)
        with socket.create_server(("127.0.0.1", taken)):
            assert taken not in [port for _ in range(2 * BLOCK_SIZE) for port in pool.take(1)]


def test_long_run_reuses_its_blocks():
    with closing(PortPool(2)) as pool:
        ports = [port for _ in range(100) for port in pool.take(10)]
    assert len({port // BLOCK_SIZE for port in ports}) == 2


def test_pool_grows_when_its_ports_are_in_use():
    with closing(PortPool(1)) as pool, ExitStack() as stack:
        used = pool.take(60)
        for port in used:
            stack.enter_context(socket.create_server(("127.0.0.1", port)))
        assert len(set(pool.take(60)) - set(used)) == 60


def test_range_holds_its_block():
    with reserved_range(99) as first:
        for port in range(first, first + 99):
            socket.create_server(("127.0.0.1", port)).close()
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("127.0.0.1", first - 1))


def test_range_releases_its_block():
    for _ in range(len(BLOCKS) + 1):
        with reserved_range(1) as first:
            assert first - 1 in BLOCKS


def test_too_many_ports_are_refused():
    with pytest.raises(BenchmarkError, match="free ports"):
        free_ports(len(BLOCKS) * BLOCK_SIZE)
    with pytest.raises(BenchmarkError, match="free ports"), reserved_range(BLOCK_SIZE):
        pass
