"""Runs a small program on one library, whose calls and loaders a scenario controls.

A driver takes the endpoints as its arguments. It reads one JSON command a line, and prints one JSON event a line. It
prints `{"event": "ready", "id": 0}` once it has started, and exits at the end of its input. Absent fields are unset.

A client is created when it is first named, with default settings. If its name starts with `near`, its near cache is on.
If it starts with `near-small`, that cache holds at most 65,536 bytes.

| `op` | Fields besides `id` | Effect |
|--|--|--|
| `call` | `client`, `key` | Starts a call of get-or-load. |
| | `ttl_ms`, `stale_ms`, `stale_if_error_ms`, `tags` | The call's options. `stale_ms` is `stale_while_revalidate`. |
| | `lease_timeout_ms`, `deadline_ms` | The deadline is set in the language's usual way. Threads use `timeout`. |
| | `released` | Uses `get_or_load`, whose loader returns only a value. Its `state` is not checked. |
| | `foreground` | Turns the option of that name on or off. |
| | `linger_ms` | A cancelled loader takes this long to end. Rust drops it instead. |
| | `block_ms` | The loader first sleeps without yielding its thread or event loop. |
| `finish` | `value`, `repeat`, `ttl_ms`, `tags` | The call's loader returns `value`, `repeat` times over. |
| | `not_found`, `error` | It returns "not found", or fails with the driver's own error. |
| | `inner` | It makes this `call` on the same client. The value or error of that replaces `value`. |
| `cancel` | | Cancels the call. |
| `write` | `client`, `key`, `kind` | Sends a `set` of "written", a `delete` or an `invalidate`. Its timeout is 2 s. |
| | | The kind `tag` invalidates the tag in `key`, and `prefix` deletes that prefix. |
| `get` | `client`, `key` | Starts a plain Get. |
| `batch` | `client`, `keys` | Starts a batch of Gets. |
| `collect` | | Collects garbage. |

| `event` | Fields besides `id` | Meaning |
|--|--|--|
| `loading` | | The call's loader has started, and waits for `finish`. |
| `aborted` | | That loader was cancelled, and has ended. |
| `freed` | | That loader's error was freed. |
| `result` | `state`, `value`, `size` | `fresh`, `stale`, `stale_on_error` or `not_found`, and the first 100 bytes. |
| | | The state of a `get` can also be `miss`. |
| | `near`, `verified_ms` | Whether the near cache served it, and how recently it was proven current, if at all. |
| | | A `released` call has neither. |
| | `results` | For a `batch`: the fields of a `get`'s result for each key, in order. |
| | `error`, `cause` | `loader`, `failing`, `cancelled`, `deadline` or a message. `cause` may be `loader`. |
| | `state` | `done` for a write, even if it failed. |

After it has noted a result, a driver overwrites the bytes if the language allows that.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.process import copy_environment

#: The limit of every wait that a scenario does not bound itself.
PATIENCE_SECONDS = 30.0

_TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/holdfast-target")
_PYTHON = [sys.executable, "-B", str(Path(__file__).with_name("drivers") / "python_client.py")]
COMMANDS = {
    "rust": [os.environ.get("HOLDFAST_LOADING_DRIVER") or str(_TARGET / "release/loading-driver")],
    "threads": [*_PYTHON, "threads"],
    "asyncio": [*_PYTHON, "asyncio"],
    "go": [str(_TARGET / "client-go/loading-driver")],
    "typescript": ["node", "--expose-gc", str(_TARGET / "client-typescript/driver/typescript_loading.mjs")],
}

Event = dict[str, Any]


class Driver:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self._ids = itertools.count(1)
        self._events: dict[tuple[str, int], Event] = {}
        self._changed = threading.Condition()
        threading.Thread(target=self._read, daemon=True).start()
        assert self.wait(lambda: self.event("ready", 0)), f"{process.args!r} did not start"

    def call(self, key: str, op: str = "call", client: str = "a", **options: object) -> Call:
        call = self.new_call()
        self.send(op, call.id, key=key, client=client, **options)
        return call

    def batch(self, keys: Sequence[str], client: str) -> Call:
        call = self.new_call()
        self.send("batch", call.id, keys=keys, client=client)
        return call

    def new_call(self) -> Call:
        return Call(self, next(self._ids))

    def send(self, op: str, id: int, **fields: object) -> None:
        print(json.dumps({"op": op, "id": id, **fields}), file=self.process.stdin, flush=True)

    def event(self, name: str, id: int) -> Event | None:
        return self._events.get((name, id))

    def wait(self, condition: Callable[[], object], seconds: float = PATIENCE_SECONDS) -> bool:
        with self._changed:
            return bool(self._changed.wait_for(condition, seconds))

    def _read(self) -> None:
        assert self.process.stdout
        with self.process.stdout as lines:
            for event in map(json.loads, lines):
                with self._changed:
                    self._events[event["event"], event["id"]] = event
                    self._changed.notify_all()


@dataclass(frozen=True)
class Call:
    driver: Driver
    id: int

    def has(self, event: str) -> bool:
        return self.driver.event(event, self.id) is not None

    def expect(self, event: str, seconds: float = PATIENCE_SECONDS) -> Event:
        self.driver.wait(lambda: self.has(event), seconds)
        found = self.driver.event(event, self.id)
        assert found, f"no `{event}` within {seconds} s; the result is {self.driver.event('result', self.id)}"
        return found

    def loading(self, seconds: float = PATIENCE_SECONDS) -> Call:
        self.expect("loading", seconds)
        return self

    def finish(self, value: str = "", **result: object) -> Call:
        """Ends the loader, once it has started."""
        self.loading().driver.send("finish", self.id, value=value, **result)
        return self

    def nest(self, key: str, **options: object) -> Call:
        """Makes the loader call get-or-load, and end with the result. Returns that call."""
        inner = self.driver.new_call()
        self.finish(inner={"id": inner.id, "key": key, **options})
        return inner

    def cancel(self) -> None:
        self.driver.send("cancel", self.id)

    def result(self, seconds: float = PATIENCE_SECONDS) -> tuple[str, str]:
        """Returns the state and the value, or else the error and its cause."""
        event = self.expect("result", seconds)
        if event.get("error"):
            return event["error"], event.get("cause") or ""
        return event["state"], event.get("value") or ""


@contextmanager
def running(library: str, endpoints: Sequence[str]) -> Iterator[Driver]:
    environment = copy_environment() | {"PYTHONPATH": str(Path(__file__).parents[2] / "client/python/src")}
    command = [*COMMANDS[library], *endpoints]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
    try:
        yield Driver(process)
    finally:
        process.kill()
        process.wait()
        assert process.stdin
        with suppress(OSError):
            process.stdin.close()
