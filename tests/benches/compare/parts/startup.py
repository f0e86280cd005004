"""How soon a restarted node serves its first read, and has all entries in memory again."""

import time
from collections.abc import Callable
from contextlib import ExitStack

from harness import holdfast
from harness.holdfast import Node
from harness.process import START_SECONDS, restart
from harness.report import BenchmarkError
from harness.resp import Connection

from .. import loads
from ..comparison import Comparison
from ..settings import Settings

POLL_SECONDS = 0.02
COLUMNS = ("First read", "All entries in memory")


def run(settings: Settings, report: Comparison) -> None:
    rows = []
    for build in settings.builds:
        with holdfast.running(settings.directory, build, {}, nodes=1) as cluster, ExitStack() as stack:
            loads.fill(cluster, settings.keys)
            [node] = restart(cluster.servers, stack)
            cells = [f"{seconds:.2f} s" for seconds in measure(node, settings.keys)]
        rows.append([build.name, *cells])
        report.publish(build.name, dict(zip(COLUMNS, cells, strict=True)))
    introduction = f"One node with {settings.keys:,} keys restarts, once, with a warm page cache."
    report.section("Start-up", introduction, ["Server", *COLUMNS], rows)


def measure(node: Node, keys: int) -> tuple[float, float]:
    started = time.monotonic()

    def seconds_until(what: str, is_done: Callable[[], bool]) -> float:
        while not is_done():
            node.check_running()
            if time.monotonic() - started > START_SECONDS:
                raise BenchmarkError(f"the node had not {what} after {START_SECONDS} s")
            time.sleep(POLL_SECONDS)
        return time.monotonic() - started

    with Connection(node.resp_port) as connection:
        first = seconds_until("served a read", lambda: isinstance(connection.call(b"GET", loads.key(0)), bytes))
    return first, seconds_until("loaded all entries", lambda: node.metric("memory_entries") >= keys)
