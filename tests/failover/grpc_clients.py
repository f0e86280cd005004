"""The client libraries and the gRPC examples in the matrix."""

from __future__ import annotations

import sys
from pathlib import Path

from driver import DRIVERS, ROOT, TARGET_DIR, Client, Target
from routes import ROUTES

#: The output of `.ci/build-examples`.
BUILD = TARGET_DIR / "grpc-examples"
SERVICE_CONFIGS = ROOT / "deploy/grpc"
PYTHON = (sys.executable, "-B")
#: Debian's grpc-go retries only with its variable.
ENVIRONMENT = {"PYTHONPATH": str(ROOT / "client/python/src"), "GRPC_GO_RETRY": "on"}
NGINX_LIMITS = {("nginx", fault): "nginx has no health checks" for fault in ("frozen", "black-holed", "isolated")}


def _library(name: str, *command: str | Path) -> Client:
    """Without a command, runs the Rust driver, which is built beside `holdfastd`."""

    def arguments(target: Target) -> list[str | Path]:
        return [*(command or [target.binaries / "failover-driver"]), target.prefix, *target.grpc]

    return Client(name, arguments, list(ROUTES), ENVIRONMENT, impossible=NGINX_LIMITS)


def _example(name: str, *command: str | Path) -> Client:
    def arguments(target: Target) -> list[str | Path]:
        # The examples repeat their own writes, so they work with either config. One route tests the second.
        config = "service-config.json" if target.route == "haproxy" else "service-config-retry-writes.json"
        example = [*command, SERVICE_CONFIGS / config, ",".join(target.grpc)]
        return [*PYTHON, DRIVERS / "example.py", name.lower(), *example]

    return Client(name, arguments, list(ROUTES), ENVIRONMENT, impossible=NGINX_LIMITS)


CLIENTS = [
    _library("Rust"),
    _library("Python", *PYTHON, DRIVERS / "python_client.py"),
    _example("Go", BUILD / "go/example"),
    _example("Java", "java", f"@{BUILD}/java/options", "Example"),
    _example("Node", "node", BUILD / "deploy/examples/node/example.mjs"),
    _library("grpcio", *PYTHON, DRIVERS / "grpcio_channel.py", SERVICE_CONFIGS / "service-config-retry-writes.json"),
]
