"""Throwaway machines that run systemd, each in its own namespaces. Those of one test share a loopback interface."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

TIMEOUT_SECONDS = 90
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"


def until(what: str, is_true: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_true():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


class Machine:
    """Runs shell commands as root, in the directory /srv."""

    def __init__(self, pid: int, number: int) -> None:
        self.pid = pid
        self.port = 7400 + 10 * number
        self.environment = {"PATH": PATH, "HOLDFAST_ENDPOINTS": f"127.0.0.1:{self.port}"}

    def attempt(self, script: str, stdin: bytes = b"") -> tuple[int, str]:
        """Returns the exit code and the output of a script, which ends at its first failure."""
        shell = ["bash", "-e", "-o", "pipefail", "-c", f"cd /srv\n{script}"]
        ended = subprocess.run(
            ["nsenter", f"--target={self.pid}", "--all", *shell],
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=self.environment,
            timeout=TIMEOUT_SECONDS,
        )
        return ended.returncode, ended.stdout.decode(errors="replace").strip()

    def run(self, script: str, stdin: bytes = b"") -> str:
        code, output = self.attempt(script, stdin)
        assert code == 0, f"exit code {code} from:\n{script}\n{output}"
        return output

    def until(self, script: str) -> None:
        until(f"this succeeds: {script}", lambda: self.attempt(script)[0] == 0)

    def write(self, path: str, content: str | bytes) -> None:
        self.run(f"install -D -m 644 /dev/stdin {path}", content.encode() if isinstance(content, str) else content)


@contextlib.contextmanager
def network() -> Iterator[int]:
    """Yields the ID of a process in a new network namespace."""
    command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo && exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout and holder.stdout.readline(), "cannot create a network namespace"
        yield holder.pid


def cgroup_root() -> Path:
    """Returns this process's directory in the cgroup v2 hierarchy."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    points = [point for _, point, kind, *_ in mounts if kind == "cgroup2"]
    assert points, "systemd needs cgroup v2, which is not mounted"
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    return Path(points[0], own)


def remove_cgroup(cgroup: Path) -> None:
    until("the machine's processes end", lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
    for directory, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(directory)


@contextlib.contextmanager
def boot(network_pid: int, number: int) -> Iterator[Machine]:
    with contextlib.ExitStack() as cleanup:
        root = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-machine-"))
        cgroup = cgroup_root() / Path(root).name
        cgroup.mkdir()
        cleanup.callback(remove_cgroup, cgroup)
        command = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(cgroup)]
        command += ["setpriv", "--pdeathsig=KILL", "nsenter", f"--target={network_pid}", "--net"]
        command += ["unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--kill-child"]
        command += ["sh", str(Path(__file__).with_name("boot.sh")), root, f"node-{number}"]
        parent = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, env={"PATH": PATH}))
        cleanup.callback(parent.send_signal, signal.SIGKILL)

        def systemd_pid() -> int | None:
            assert parent.poll() is None, "the machine did not boot"
            for pid in Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text().split():
                # Until systemd runs, entering the namespaces would reach this machine's own files.
                if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
                    return int(pid)
            return None

        until("systemd starts", systemd_pid)
        pid = systemd_pid()
        assert pid
        machine = Machine(pid, number)
        machine.until("systemctl is-active test.target systemd-journald | grep -cx active | grep -x 2")
        # pytest shows this only for a test that failed.
        cleanup.callback(lambda: print(machine.attempt("journalctl --no-pager --lines=40")[1]))
        yield machine
