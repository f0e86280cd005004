"""The Redis libraries in the matrix, and their routes. `redis_drivers/install.sh` installs the libraries."""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

import routes
from cluster import REDIS_PORT, Cluster, wait_until
from driver import TARGET_DIR, Client
from harness.process import spawn
from network import CLIENTS as CLIENT_HOST
from routes import Route

_DRIVERS = Path(__file__).resolve().parent / "redis_drivers"
_BUILD = TARGET_DIR / "redis-drivers"


def _haproxy(cluster: Cluster, directory: Path, cleanup: contextlib.ExitStack) -> Route:
    admin = directory / "haproxy.sock"
    config = directory / "haproxy.cfg"
    shipped = (routes.PROXY_CONFIGS / "haproxy-redis.cfg").read_text()
    config.write_text(f"global\n    stats socket {admin} level admin\n{shipped}")
    cleanup.enter_context(spawn(["haproxy", "-db", "-f", config], directory / "haproxy.log", is_graceful=False))
    wait_until("HAProxy listens", admin.exists)

    def run(command: str) -> str:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(admin))
            connection.sendall(f"{command}\n".encode())
            return connection.makefile().read()

    def is_only_first_node_used() -> bool:
        rows = (line.split(",") for line in run("show stat").splitlines() if line.startswith("holdfast,node-"))
        strays = [name for _, name, _, _, sessions, *_ in rows if name != "node-0" and sessions != "0"]
        # A check that failed during the warm-up has moved these clients to where the fault would miss them.
        for name in strays:
            run(f"shutdown sessions server holdfast/{name}")
        return not strays

    return Route(
        grpc=(),
        redis=[f"{CLIENT_HOST.ip}:{REDIS_PORT}"],
        before_fault=lambda: wait_until("HAProxy sends all clients to node-0", is_only_first_node_used),
    )


#: A driver's first argument is the name of its route.
ROUTES = {"sentinel": routes.ROUTES["direct"], "cluster": routes.ROUTES["direct"], "redis-haproxy": _haproxy}


def _client(name: str, program: Sequence[str | Path]) -> Client:
    return Client(
        name,
        lambda target: [*program, target.route, target.prefix, *target.redis],
        routes=tuple(ROUTES),
        environment={"NODE_PATH": str(TARGET_DIR / "node-libraries/node_modules")},
        node_config={"cluster": {"redis": {"mode": "cluster"}}, "redis-haproxy": {"redis": {"max_staleness": "2s"}}},
    )


CLIENTS = [
    _client("redis-py", [sys.executable, "-B", _DRIVERS / "redis_py.py"]),
    _client("ioredis", ["node", _DRIVERS / "ioredis.cjs"]),
    _client("node-redis", ["node", _DRIVERS / "node_redis.cjs"]),
    _client("go-redis", [_BUILD / "go/driver"]),
    _client("Jedis", ["java", f"@{_BUILD / 'java/arguments'}", "JedisDriver"]),
]
