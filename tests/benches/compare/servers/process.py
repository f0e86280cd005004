"""Starts and restarts server processes, and measures their CPU time."""

import argparse
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar, cast

from capacity.cluster import Server, scratch_directory, spawn

from ..settings import Settings

STOP_SECONDS = 30

S = TypeVar("S", bound=Server)


@dataclass(frozen=True)
class Service:
    """The processes of one system, and the port that takes its load."""

    name: str
    servers: Sequence[Server]
    port: int

    @property
    def pids(self) -> list[int]:
        return [server.process.pid for server in self.servers]

    def cpu_seconds(self) -> float:
        """Returns the user and system time of the processes and of their children, ended or not."""
        for server in self.servers:
            server.check_running()
        pids, seconds = self.pids, 0.0
        for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
            with suppress(OSError):
                fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
                if pid in pids or int(fields[1]) in pids:
                    # The ID of clock_getcpuclockid(3). The 10 ms ticks of /proc are too coarse for an idle server.
                    seconds += time.clock_gettime(~pid << 3 | 2)
                    seconds += (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
        return seconds


def scratch(settings: Settings) -> AbstractContextManager[Path]:
    return scratch_directory(argparse.Namespace(directory=settings.directory))


@contextmanager
def daemon(command: Sequence[object], log: Path) -> Iterator[Server]:
    """Runs a server that may have children. SIGKILL alone would leave them behind."""
    with spawn([str(word) for word in command], log) as process:
        try:
            yield Server(process, log)
        finally:
            _terminate([process])


def restart(servers: Sequence[S], stack: ExitStack) -> list[S]:
    """Stops all servers gracefully, then runs their commands again until `stack` closes."""
    _terminate([server.process for server in servers])
    restarted = []
    for server in servers:
        new = stack.enter_context(daemon(cast(list[str], server.process.args), server.log))
        restarted.append(replace(server, process=new.process))
    return restarted


def _terminate(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.terminate()
    for process in processes:
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
