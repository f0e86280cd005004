"""Checks that servers which start at the same time cannot lose their ports."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.process import PORTS, free_ports
from harness.report import BenchmarkError


def test_concurrent_callers_get_different_ports():
    with ThreadPoolExecutor(10) as pool:
        ports = [port for cluster in pool.map(free_ports, [18] * 100) for port in cluster]
    assert len(set(ports)) == 1800


def test_port_in_use_is_skipped():
    [taken] = free_ports(1)
    with socket.create_server(("127.0.0.1", taken)):
        assert taken not in [port for _ in PORTS for port in free_ports(1)]


def test_too_many_ports_are_refused():
    with pytest.raises(BenchmarkError, match="free ports"):
        free_ports(len(PORTS) + 1)
