"""Starts PostgreSQL, the web servers and the task workers on loopback, and waits on state."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.process import free_ports, request, spawn

PATIENCE_SECONDS = 60
WORKERS = {
    "celery": "celery -A shop.tasks worker --concurrency 1 --max-tasks-per-child 1 --without-mingle --without-gossip",
    "rq": "django rqworker default",
}


def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.02)


@contextmanager
def postgres() -> Iterator[int]:
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    assert initdb, "PostgreSQL is not installed; run: sudo apt-get install -y postgresql"
    programs = Path(initdb).resolve().parent
    (port,) = free_ports(1)
    # Outside pytest's directory, which only its owner can enter.
    with tempfile.TemporaryDirectory(prefix="holdfast-postgres-") as directory:
        launcher = []
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            shutil.chown(directory, "nobody")
            launcher = ["setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups"]
        data = Path(directory, "data")
        create = [*launcher, programs / "initdb", "-D", data, "-U", "postgres", "-A", "trust", "--no-sync"]
        subprocess.run([*create, "-E", "UTF8"], check=True, cwd=directory, timeout=PATIENCE_SECONDS)
        address = ["-h", "127.0.0.1", "-p", str(port)]
        command = [*launcher, programs / "postgres", "-D", data, *address, "-k", "", "-F"]
        with spawn(command, Path(directory, "postgres.log")) as server:
            server.wait_until_ready(lambda: subprocess.call([programs / "pg_isready", "-q", *address]) == 0)
            yield port


@contextmanager
def gunicorn(interface: str, directory: Path) -> Iterator[int]:
    """Yields the port of one forked worker. `interface` is `wsgi` or `asgi`."""
    (port,) = free_ports(1)
    options = ["--bind", f"127.0.0.1:{port}", "--preload", "--no-control-socket"]
    options += ["--worker-class", "asgi" if interface == "asgi" else "gthread"]
    with _python(["gunicorn", *options, f"django.core.{interface}:get_{interface}_application()"], directory) as ready:
        ready(lambda: request(port, "GET", "/uncached")[0] == 200)
        yield port


@contextmanager
def uvicorn(app: str, directory: Path) -> Iterator[int]:
    (port,) = free_ports(1)
    with _python(["uvicorn", "--host", "127.0.0.1", "--port", str(port), "--no-access-log", app], directory) as ready:
        ready(lambda: request(port, "GET", "/openapi.json")[0] == 200)
        yield port


@contextmanager
def worker(queue: str, directory: Path) -> Iterator[None]:
    """Runs a worker that uses a new child for each job."""
    with _python(WORKERS[queue].split(), directory):
        yield


@contextmanager
def _python(arguments: list[str], directory: Path) -> Iterator[Callable[[Callable[[], bool]], None]]:
    log = directory / f"{arguments[0]}.log"
    try:
        with spawn([sys.executable, "-m", *arguments], log) as server:
            yield server.wait_until_ready
    finally:
        print(log.read_text(errors="replace"))
