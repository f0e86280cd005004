"""Valkey and etcd, each with three processes that sync every write."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from capacity.cluster import free_ports, request
from capacity.resp import Connection
from capacity.units import MIB

from ..settings import Settings, has_valkey, program, resp_program
from .process import Service, daemon, scratch

# `maxmemory` also counts the 10 MiB replication backlog and the empty server.
OVERHEAD_BYTES = 12 * MIB


@contextmanager
def valkey(settings: Settings, max_bytes: int = 0) -> Iterator[Service]:
    """Yields a primary with two replicas. Beyond `max_bytes` of entries, it evicts the least used."""
    with ExitStack() as stack:
        root, ports = stack.enter_context(scratch(settings)), free_ports(3)
        servers = []
        for number, port in enumerate(ports):
            directory = root / f"valkey{number}"
            directory.mkdir()
            command = [resp_program("server"), "--bind", "127.0.0.1", "--port", port, "--dir", directory]
            command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
            command += ["--repl-diskless-sync-delay", 0, "--shutdown-timeout", 0]
            command += ["--maxmemory", max_bytes and max_bytes + OVERHEAD_BYTES, "--maxmemory-policy", "allkeys-lfu"]
            command += ["--replicaof", "127.0.0.1", ports[0]] if number else []
            servers.append(stack.enter_context(daemon(command, directory.with_suffix(".log"))))
        servers[0].wait_until_ready(lambda: info(ports[0], "replication").count("state=online") == 2)
        yield Service("Valkey" if has_valkey() else "Redis", servers, ports[0])


@contextmanager
def etcd(settings: Settings) -> Iterator[Service]:
    with ExitStack() as stack:
        root, ports = stack.enter_context(scratch(settings)), free_ports(6)
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        members = ",".join(f"etcd{number}={peer}" for number, peer in enumerate(urls[3:]))
        servers = []
        for number, (client, peer) in enumerate(zip(urls[:3], urls[3:], strict=True)):
            name = f"etcd{number}"
            command = [program("etcd"), "--name", name, "--data-dir", root / name, "--initial-cluster", members]
            command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            command += ["--listen-client-urls", client, "--advertise-client-urls", client]
            servers.append(stack.enter_context(daemon(command, root / f"{name}.log")))
        servers[0].wait_until_ready(lambda: request(ports[0], "GET", "/health")[0] == 200)
        yield Service("etcd", servers, ports[0])


def info(port: int, section: str) -> str:
    """Returns a section of INFO, or an empty string if the server does not respond."""
    with Connection(port) as connection:
        reply = connection.call(b"INFO", section.encode())
    return reply.decode() if isinstance(reply, bytes) else ""


def keyspace_misses(port: int) -> int:
    match = re.search(r"keyspace_misses:(\d+)", info(port, "stats"))
    return int(match[1]) if match else 0
