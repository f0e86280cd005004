"""The client libraries and the gRPC examples in the matrix."""

from __future__ import annotations

import sys

from driver import DRIVERS, ROOT, Client

CLIENTS = [
    Client(
        "Python",
        lambda target: [sys.executable, "-B", DRIVERS / "python_client.py", target.prefix, *target.grpc],
        environment={"PYTHONPATH": str(ROOT / "client/python/src")},
    ),
]
