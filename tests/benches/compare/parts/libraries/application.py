"""Runs a program of tests/benches/applications, which calls one library with its default settings.

Its last argument is a JSON object:

| Field | Meaning |
|--|--|
| `is_holdfast` | Whether to use Holdfast's library, or else the language's Redis library |
| `is_near` | Turns the library's local cache on. |
| `addresses` | The servers |
| `ca`, `token` | The path of the CA's certificate, and Holdfast's token. Both are empty without TLS. |

It prints the library's name as a JSON string, and then runs one slice for each line of its input:

| Field | Meaning |
|--|--|
| `op` | `get`, `batch` of all keys, `load-hit`, `load-miss` of a new key, `decorator` or `set` of 256 bytes |
| `keys`, `value_bytes` | Call N uses key N, in a cycle. The program exits at a value of another length. |
| `calls`, `callers` | So many threads, tasks or goroutines share the calls. |
| `stride` | Only every so many calls are timed, since reading the clock costs as much as a local hit. |

It responds with the seconds of the timed calls, as a JSON list.
"""

import json
import os
import select
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.process import Server, copy_environment, cpu_clock, program
from harness.report import BenchmarkError

from ...settings import TARGET, Settings
from ...waves.slices import Slice
from ...waves.workloads import Keys

SOURCES = Path(__file__).parents[3] / "applications"
REPLY_SECONDS = 60
TIMED_CALLS = 100
#: With fewer, the callers would hardly overlap.
CALLS_PER_CALLER_MIN = 2
#: The largest step from one slice's calls to the next one's.
GROWTH_MAX = 20


@dataclass(frozen=True)
class Load:
    op: str
    keys: Keys
    callers: int


class Application:
    def __init__(self, server: Server) -> None:
        self._server = server
        self._cpu_seconds = 0.0
        self.library: str = self._reply()

    def slices(self, load: Load, seconds: float) -> Callable[[], Slice]:
        """Returns a function that runs the load for about this long."""
        calls = CALLS_PER_CALLER_MIN * load.callers

        def run_slice() -> Slice:
            nonlocal calls
            started = time.perf_counter()
            result = self.run(load, calls)
            # The count never falls, so that one pause cannot leave slices whose fixed cost dominates.
            calls = max(calls, int(calls * min(seconds / (time.perf_counter() - started), GROWTH_MAX)))
            return result

        # The first calls open connections, and store what the decorator or a local cache lacks.
        self.run(load, max(load.callers, 1 if load.op in ("batch", "load-miss", "set") else load.keys.count))
        before = 0
        while calls > 3 * before:
            before = calls
            run_slice()
        return run_slice

    def run(self, load: Load, calls: int) -> Slice:
        """Counts all CPU since the previous slice, which includes trailing garbage collections and periodic work."""
        process = self._server.process
        assert process.stdin
        command = {
            "op": load.op,
            "keys": [load.keys.name(index).decode() for index in range(load.keys.count)],
            "value_bytes": load.keys.value_bytes,
            "calls": calls,
            "callers": load.callers,
            # An even stride would skip half of the callers.
            "stride": calls // TIMED_CALLS | 1,
        }
        # If the program has exited, its own message says why.
        with suppress(BrokenPipeError):
            os.write(process.stdin.fileno(), json.dumps(command).encode() + b"\n")
        seconds = self._reply()
        before, self._cpu_seconds = self._cpu_seconds, cpu_clock(process.pid)
        return Slice((self._cpu_seconds - before) * 1e6 / calls, seconds)

    def _reply(self) -> Any:
        process = self._server.process
        assert process.stdout
        if not select.select([process.stdout], [], [], REPLY_SECONDS)[0]:
            raise BenchmarkError(f"{self._server.log.stem} did not reply within {REPLY_SECONDS} s")
        if not (line := process.stdout.readline()):
            process.wait(REPLY_SECONDS)
            self._server.check_running()
        return json.loads(line)


def command(language: str, settings: Settings) -> list[str]:
    """Returns the language's program, or fails if it has not been installed or built."""

    def existing(path: Path, remedy: str) -> str:
        if not path.exists():
            raise BenchmarkError(f"{path} is missing; run `{remedy}`")
        return str(path)

    if language == "rust":
        build = ".ci/cargo build --release --workspace --features holdfast-client/cli --example bench-application"
        return [existing(settings.rust_application, build)]
    if language == "go":
        return [existing(TARGET / "client-go/bench-application", ".ci/client-go build-application")]
    if language == "typescript":
        existing(TARGET / "node-libraries/node_modules", ".ci/install node-libraries")
        package = existing(TARGET / "client-typescript/driver", ".ci/client-typescript build-driver")
        return [program("node"), str(SOURCES / "node_client.cjs"), package]
    python = existing(TARGET / "bench-python/bin/python", ".ci/install bench-python")
    return [python, "-B", str(SOURCES / "python_client.py"), language]


@contextmanager
def running(words: list[str], options: Mapping[str, object], log: Path) -> Iterator[Application]:
    # The user's own cluster, token and certificates must not apply.
    environment = copy_environment(without_prefixes=("HOLDFAST_",)) | {
        "PYTHONPATH": str(SOURCES.parents[2] / "client/python/src"),
        "NODE_PATH": str(TARGET / "node-libraries/node_modules"),
    }
    pipe, words = subprocess.PIPE, [*words, json.dumps(options)]
    with (
        log.open("wb") as errors,
        subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=errors, env=environment) as process,
    ):
        try:
            yield Application(Server(process, log))
        finally:
            process.kill()
