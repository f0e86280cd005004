"""Starts Valkey, or Redis in its place, and reads INFO."""

import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .process import Service, free_ports, program, scratch, spawn
from .resp import Connection


def has_valkey() -> bool:
    return all(shutil.which(name) for name in ("valkey-server", "valkey-benchmark"))


def resp_program(suffix: str) -> str:
    """Returns Valkey's `server` or `benchmark`, or Redis's if Valkey is not installed."""
    return program(f"valkey-{suffix}" if has_valkey() else f"redis-{suffix}")


@contextmanager
def running(
    server: str, directory: Path, options: Sequence[object] = (), *, replicas: int = 0, launcher: Sequence[str] = ()
) -> Iterator[Service]:
    """Yields a primary once its replicas are online. If it is given `maxmemory`, it evicts the least used keys."""
    with ExitStack() as stack:
        root, ports = stack.enter_context(scratch(directory)), free_ports(1 + replicas)
        servers = []
        for number, port in enumerate(ports):
            data = root / f"valkey{number}"
            data.mkdir()
            command = [*launcher, server, "--bind", "127.0.0.1", "--port", port, "--dir", data, "--save", ""]
            command += ["--maxmemory-policy", "allkeys-lfu", *options]
            command += ["--replicaof", "127.0.0.1", ports[0]] if number else []
            servers.append(stack.enter_context(spawn(command, data.with_suffix(".log"))))
        primary, states = ports[0], [f"slave{number}" for number in range(replicas)]
        servers[0].wait_until_ready(
            lambda: info(primary, "role") == "master" and all("state=online" in info(primary, name) for name in states)
        )
        yield Service("Valkey" if info(primary, "valkey_version") else "Redis", servers, primary)


def info(port: int, field: str) -> str:
    """Returns a field of INFO, or an empty string if the server does not report it."""
    with Connection(port) as connection:
        reply = connection.call(b"INFO")
    match = re.search(rf"(?m)^{field}:(\S+)", reply.decode()) if isinstance(reply, bytes) else None
    return match[1] if match else ""
