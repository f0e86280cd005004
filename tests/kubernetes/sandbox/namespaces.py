"""Creates the user, network, mount, PID, IPC and UTS namespaces that contain the cluster.

Root inside maps to an unprivileged ID, so the kernel refuses changes to the host's sysctls, cgroups, firewall and
mounts. The first process exits when its standard input closes, and the kernel then ends all others. Nothing
outlives the launcher, even if it is killed.
"""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# The host's IDs for users and groups inside. The range includes the image's user, 65532.
FIRST_ID = 1_000_000_000
ID_COUNT = 70_000


class SandboxError(Exception):
    """The cluster could not be started."""


@dataclass(frozen=True)
class Namespaces:
    init_pid: int

    def enter(self, *options: str) -> list[str]:
        """Returns the prefix that runs a command inside, by default as the namespace's root."""
        kinds = ["--user", "--net", "--mount", "--pid", "--ipc", "--uts"]
        return ["nsenter", f"--target={self.init_pid}", *kinds, *options, "--"]


def wait_until(what: str, condition: Callable[[], bool], seconds: float = 300) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise SandboxError(f"timed out after {seconds} s waiting for {what}")
        time.sleep(0.3)


@contextmanager
def create(programs: Path, mount_point: Path) -> Iterator[Namespaces]:
    """Creates the namespaces, with `programs` at `mount_point`, because root inside cannot read home directories."""
    script = """
        mount --bind -o ro "$1" "$2"
        exec nsenter --user="$3" unshare --net --mount --pid --ipc --uts --fork --kill-child --mount-proc \
            "$2/debian/usr/bin/catatonit" -- cat
    """
    with _cat("unshare", "--user", "cat") as owner:
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{owner}/{name}").write_text(f"0 {FIRST_ID} {ID_COUNT}\n")
        arguments = [str(programs), str(mount_point), f"/proc/{owner}/ns/user"]
        with _cat("unshare", "--mount", "--propagation=private", "sh", "-ec", script, "sh", *arguments) as parent:
            yield Namespaces(int(Path(f"/proc/{parent}/task/{parent}/children").read_text()))


@contextmanager
def _cat(*command: str) -> Iterator[int]:
    """Starts a command that ends in `cat`, and yields its process ID once `cat` echoes."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0, cwd="/", start_new_session=True) as process:
        assert process.stdin and process.stdout
        try:
            os.write(process.stdin.fileno(), b"\n")
            echoed = process.stdout.read(1)
        except BrokenPipeError:
            echoed = b""
        if not echoed:
            raise SandboxError("cannot create namespaces; in a container, run with --privileged")
        yield process.pid
