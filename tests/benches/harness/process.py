"""Starts and restarts server processes on loopback, and measures their CPU time."""

import http.client
import os
import re
import resource
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar, cast

from .ports import free_ports as free_ports
from .report import BenchmarkError

START_SECONDS = 60
STOP_SECONDS = 30

S = TypeVar("S", bound="Server")


@dataclass(frozen=True)
class Server:
    """A running process whose output goes to `log`."""

    process: subprocess.Popen[bytes]
    log: Path

    def check_running(self) -> None:
        code = self.process.poll()
        if code is not None:
            cause = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            raise BenchmarkError(f"{self.log.stem} {cause}: {self._log_tail()}")

    def wait_until_ready(self, is_ready: Callable[[], object]) -> None:
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            self.check_running()
            with suppress(OSError):
                if is_ready():
                    return
            time.sleep(0.1)
        raise BenchmarkError(f"{self.log.stem} was not ready after {START_SECONDS} s: {self._log_tail()}")

    def _log_tail(self) -> str:
        return self.log.read_text(errors="replace")[-300:]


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
        seconds = 0.0
        for pid, fields in self.family().items():
            with suppress(OSError):
                seconds += cpu_clock(pid) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
        return seconds

    def written_bytes(self) -> int:
        """Returns the bytes that the processes and their children have dirtied in files on a disk, in whole pages."""
        counters = "".join(Path(f"/proc/{pid}/io").read_text() for pid in self.family())
        return sum(map(int, re.findall(r"(?m)^write_bytes: (\d+)", counters)))

    def family(self) -> dict[int, list[str]]:
        """Returns the processes and their children, each with the fields that follow its name in /proc/PID/stat."""
        pids, found = self.pids, {}
        for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
            with suppress(OSError):
                fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
                if pid in pids or int(fields[1]) in pids:
                    found[pid] = fields
        return found


def cpu_clock(pid: int) -> float:
    """Returns the CPU seconds of a process. The 10 ms ticks of /proc are too coarse for an idle server."""
    # The ID of clock_getcpuclockid(3).
    return time.clock_gettime(~pid << 3 | 2)


def program(name: str) -> str:
    """Returns the path of a program that must be installed."""
    if path := shutil.which(name):
        return path
    raise BenchmarkError(f"{name} is not on the PATH; run `make bench`, which installs it")


def copy_environment(*, without_prefixes: tuple[str, ...] = ()) -> dict[str, str]:
    """Returns the current variables. Unlike `os.environ.copy()`, this is safe while another thread deletes one."""
    # pytest deletes PYTEST_CURRENT_TEST after each test. Listing the names is atomic, but reading their values is not.
    names = [name for name in os.environ if not name.startswith(without_prefixes)]
    return {name: value for name in names if (value := os.environ.get(name)) is not None}


@contextmanager
def scratch(directory: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-", dir=directory) as path:
        yield Path(path).resolve()


@contextmanager
def spawn(command: Sequence[object], log: Path, *, is_graceful: bool = True) -> Iterator[Server]:
    """Runs a server until the context ends. Only a graceful stop also ends the server's children."""
    # These variables would override the configuration file, or send traces off the machine.
    environment = copy_environment(without_prefixes=("HOLDFAST__", "OTEL_"))
    words = [str(word) for word in command]
    with log.open("wb") as output:
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
    try:
        yield Server(process, log)
    finally:
        if not is_graceful:
            process.kill()
        _terminate([process])


def restart(servers: Sequence[S], stack: ExitStack) -> list[S]:
    """Stops all servers gracefully, then runs their commands again until `stack` closes."""
    _terminate([server.process for server in servers])
    restarted = []
    for server in servers:
        new = stack.enter_context(spawn(cast(list[str], server.process.args), server.log))
        restarted.append(replace(server, process=new.process))
    return restarted


def allow_open_files(count: int) -> None:
    """Raises the limit on open files, which servers inherit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < count:
        raise BenchmarkError(f"{count:,} open files are needed, but the limit is {hard:,}; raise `ulimit -Hn`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count), hard))


def request(port: int, method: str, path: str) -> tuple[int, str]:
    """Returns the status and body of an HTTP response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except http.client.HTTPException as error:
        raise ConnectionError(f"{method} {path} failed: {error!r}") from error
    finally:
        connection.close()


def _terminate(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.terminate()
    for process in processes:
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
