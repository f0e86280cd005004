"""Valkey with `allkeys-lfu`, as the reference for the hit ratio.

Only the number of entries matters, so its values are small whatever the workload's size.
"""

import argparse
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from .cluster import Server, free_ports, scratch_directory, spawn
from .load import value
from .report import BenchmarkError
from .resp import Connection, Reply

# Large enough that changes in Valkey's client buffers displace few entries.
VALUE_BYTES = 900
# An estimate of an entry's memory. Repeated calls of `resize` correct its error.
ENTRY_BYTES = 1100


@contextmanager
def running(options: argparse.Namespace) -> Iterator[int]:
    """Yields the port of a new server, which has no memory limit until `resize` sets one."""
    with scratch_directory(options) as root:
        [port] = free_ports(1)
        command = [options.valkey, "--bind", "127.0.0.1", "--port", str(port), "--dir", str(root)]
        command += ["--save", "", "--maxmemory-policy", "allkeys-lfu"]
        log = root / "valkey.log"
        with spawn(command, log) as process:
            with Connection(port) as connection:
                Server(process, log).wait_until_ready(lambda: connection.call(b"PING") == b"PONG")
            yield port


def read_through(connection: Connection, keys: Sequence[bytes]) -> int:
    """Reads the keys and stores the missing ones. Returns the number of origin calls that this would take."""
    found = connection.call(b"MGET", *keys)
    if not isinstance(found, list):
        raise _unexpected("MGET", found)
    missing = {key for key, reply in zip(keys, found, strict=True) if reply is None}
    if missing:
        reply = connection.call(b"MSET", *(word for key in missing for word in (key, value(VALUE_BYTES))))
        if reply != b"OK":
            raise _unexpected("MSET", reply)
    return len(missing)


def resize(connection: Connection, entries: float) -> int:
    """Sets `maxmemory` so that about this many entries fit. Returns the number of entries before the change."""
    held, info = connection.pipeline([[b"DBSIZE"], [b"INFO", b"memory"]])
    used = re.search(rb"used_memory:(\d+)", info) if isinstance(info, bytes) else None
    if not isinstance(held, int) or not used:
        raise _unexpected("DBSIZE and INFO", [held, info])
    # The floor leaves room for client buffers while Holdfast is still empty.
    limit = int(used[1]) + (max(entries, 200) - held) * ENTRY_BYTES
    if (reply := connection.call(b"CONFIG", b"SET", b"maxmemory", b"%d" % limit)) != b"OK":
        raise _unexpected("CONFIG SET", reply)
    return held


def version(connection: Connection) -> str:
    info = connection.call(b"INFO", b"server")
    match = re.search(rb"valkey_version:(\S+)", info) if isinstance(info, bytes) else None
    if not match:
        raise BenchmarkError("the server reports no valkey_version; set --valkey to a valkey-server")
    return match[1].decode()


def _unexpected(command: str, reply: Reply) -> BenchmarkError:
    return BenchmarkError(f"Valkey answered {command} with {reply!r:.200}")
