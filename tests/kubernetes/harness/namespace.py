"""A namespace of the cluster under test, and kubectl and helm bound to it."""

import json
import shlex
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

# A rolling update of five pods takes about five minutes.
TIMEOUT_SECONDS = 600


class CommandError(Exception):
    """A command exited with an error. The message includes its output."""


def until(what: str, condition: Callable[[], object]) -> None:
    """Waits until `condition` is true. A command that fails counts as not yet."""
    print(time.strftime("%T"), "waiting until", what, flush=True)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        cause = None
        try:
            if condition():
                return
        except CommandError as error:
            cause = error
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {what}") from cause
        time.sleep(3)


@dataclass(frozen=True)
class Namespace:
    context: str
    name: str

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return _run(["kubectl", f"--context={self.context}", f"--namespace={self.name}", *arguments], stdin)

    def helm(self, *arguments: str, stdin: str = "") -> str:
        return _run(["helm", f"--kube-context={self.context}", f"--namespace={self.name}", *arguments], stdin)

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def create(self, kind: str, name: str, **fields: object) -> None:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "--filename=-", stdin=json.dumps(manifest))

    def describe(self) -> str:
        """Returns the pods, events and logs, to explain a failure."""
        parts = [
            self.kubectl("get", "pods,jobs,pvc", "--output=wide"),
            self.kubectl("get", "events", "--field-selector=type=Warning"),
        ]
        for pod in self.kubectl("get", "pods", "--output=name").split():
            try:
                parts.append(f"--- {pod}\n{self.kubectl('logs', pod, '--all-containers', '--tail=40')}")
            except CommandError as error:
                parts.append(f"--- {pod}\n{error}")
        return "\n".join(parts)


def _run(command: list[str], stdin: str) -> str:
    if command[3] != "get":
        print(time.strftime("%T"), shlex.join([command[0], *command[3:]])[:200], flush=True)
    result = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_SECONDS + 60, check=False
    )
    if result.returncode:
        raise CommandError(f"`{shlex.join(command)}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout
