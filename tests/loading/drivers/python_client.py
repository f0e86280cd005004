"""Drives the Python library; see ../driver.py. The arguments are `threads` or `asyncio`, and then the endpoints."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import json
import os
import queue
import sys
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import holdfast

Command = dict[str, Any]

KIND, *ENDPOINTS = sys.argv[1:]
OPTIONS = {
    "ttl_ms": "ttl",
    "stale_ms": "stale_while_revalidate",
    "stale_if_error_ms": "stale_if_error",
    "lease_timeout_ms": "lease_timeout",
}


class LoaderError(Exception):
    def __init__(self, call: Command) -> None:
        weakref.finalize(self, emit, "freed", call)


ERRORS = {
    LoaderError: "loader",
    holdfast.Failing: "failing",
    asyncio.CancelledError: "cancelled",
    asyncio.TimeoutError: "deadline",
    holdfast.Deadline: "deadline",
}


def emit(event: str, command: Command, **fields: object) -> None:
    os.write(1, json.dumps({"event": event, "id": command["id"], **fields}).encode() + b"\n")


def seconds(command: Command, field: str) -> float | None:
    return command[field] / 1000 if field in command else None


class Clients(dict[str, Any]):
    """Creates each client on first use. Its name decides on its near cache."""

    def __init__(self, connect: Callable[..., object]) -> None:
        self._connect = connect

    def __missing__(self, name: str) -> Any:
        near_cache = holdfast.NearCache(max_bytes=65536) if name.startswith("near-small") else name.startswith("near")
        return self.setdefault(name, self._connect(ENDPOINTS, near_cache=near_cache))


def start(client: holdfast.Client | holdfast.aio.Client, call: Command, loader: Callable[[], object]) -> Any:
    options: dict[str, Any] = {name: seconds(call, field) for field, name in OPTIONS.items()}
    options["foreground"] = call.get("foreground")
    if KIND == "threads":
        options["timeout"] = seconds(call, "deadline_ms")
    method = client.get_or_load if call.get("released") else client.load
    return method(call["key"], loader, tags=call.get("tags", ()), **options)


def begin_loading(call: Command) -> None:
    emit("loading", call)
    time.sleep(seconds(call, "block_ms") or 0)


def loaded(call: Command, finish: Command) -> object:
    if finish.get("error"):
        raise LoaderError(call)
    ttl, tags = seconds(finish, "ttl_ms"), finish.get("tags", ())
    if finish.get("not_found"):
        return holdfast.NotFound(ttl, tags)
    value = finish["value"] * finish.get("repeat", 1)
    return value if call.get("released") else holdfast.Loaded(value, ttl, tags)


def write(client: holdfast.Client | holdfast.aio.Client, command: Command) -> Any:
    key = command["key"]
    calls: dict[str, Callable[..., Any]] = {
        "set": functools.partial(client.set, key, "written"),
        "delete": functools.partial(client.delete, key),
        "invalidate": functools.partial(client.invalidate, key),
        "tag": functools.partial(client.invalidate_many, tag=key),
        "prefix": functools.partial(client.delete_many, prefix=key),
    }
    return calls[command["kind"]](timeout=2)


def report(call: Command, result: holdfast.Entry[bytes | None] | bytes | BaseException | None) -> Command:
    """Emits the result. Returns the fields of a `finish` that passes it on."""
    if isinstance(result, BaseException):
        cause = "loader" if isinstance(result.__cause__, LoaderError) else ""
        emit("result", call, error=ERRORS.get(type(result), repr(result)), cause=cause)
        return {"error": True}
    entry = result if isinstance(result, holdfast.Entry) else holdfast.Entry(result, holdfast.State.FRESH)
    emit("result", call, **described(entry))
    return {"value": entry.value or b""}


def described(result: holdfast.Entry[bytes | None] | holdfast.Answer[bytes] | Exception) -> Command:
    if isinstance(result, Exception):
        return {"error": ERRORS.get(type(result), repr(result))}
    value, verified = result.value or b"", result.verified_within
    return {
        "state": "not_found" if result.state is holdfast.State.NEGATIVE else result.state.name.lower(),
        "value": value[:100].decode(),
        "size": len(value),
        "near": result.is_near,
        "verified_ms": None if verified is None else verified.total_seconds() * 1000,
    }


async def read(client: Any, command: Command) -> None:
    """Runs `get` or `batch`."""
    try:
        result = client.get(command["key"]) if command["op"] == "get" else client.batch_get(command["keys"])
        if KIND == "asyncio":
            result = await result
    except holdfast.Error as error:
        emit("result", command, **described(error))
        return
    if isinstance(result, holdfast.Batch):
        emit("result", command, results=[described(answer) for answer in result.results])
    else:
        emit("result", command, **described(result.answer))


def run_threads() -> None:
    clients = Clients(functools.partial(holdfast.Client, wait_at_exit=False))
    finishes: dict[int, queue.SimpleQueue[Command]] = {}

    def run(client: holdfast.Client, call: Command) -> Command:
        finishes[call["id"]] = queue.SimpleQueue()

        def loader() -> object:
            begin_loading(call)
            finish = finishes[call["id"]].get()
            return loaded(call, finish | run(client, finish["inner"]) if "inner" in finish else finish)

        try:
            return report(call, start(client, call, loader))
        except Exception as error:
            return report(call, error)

    for command in map(json.loads, sys.stdin):
        if command["op"] == "call":
            threading.Thread(target=run, args=(clients[command["client"]], command)).start()
        elif command["op"] == "finish":
            finishes[command["id"]].put(command)
        elif command["op"] in ("get", "batch"):
            threading.Thread(target=asyncio.run, args=(read(clients[command["client"]], command),)).start()
        elif command["op"] == "write":
            with contextlib.suppress(holdfast.Error):
                write(clients[command["client"]], command)
            emit("result", command, state="done")
    # Loaders may still be waiting for `finish`.
    os._exit(0)


async def run_asyncio() -> None:
    clients = Clients(holdfast.aio.Client)
    reads: set[asyncio.Task[None]] = set()
    finishes: dict[int, asyncio.Queue[Command]] = defaultdict(asyncio.Queue)
    tasks: dict[int, asyncio.Task[Command]] = {}

    async def run(client: holdfast.aio.Client, call: Command) -> Command:
        async def loader() -> object:
            begin_loading(call)
            try:
                finish = await finishes[call["id"]].get()
            except asyncio.CancelledError:
                await asyncio.sleep(seconds(call, "linger_ms") or 0)
                emit("aborted", call)
                raise
            return loaded(call, finish | await run(client, finish["inner"]) if "inner" in finish else finish)

        try:
            return report(call, await asyncio.wait_for(start(client, call, loader), seconds(call, "deadline_ms")))
        except (Exception, asyncio.CancelledError) as error:
            return report(call, error)

    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        if command["op"] == "call":
            tasks[command["id"]] = asyncio.create_task(run(clients[command["client"]], command))
        elif command["op"] == "finish":
            finishes[command["id"]].put_nowait(command)
        elif command["op"] in ("get", "batch"):
            task = asyncio.create_task(read(clients[command["client"]], command))
            reads.add(task)
            task.add_done_callback(reads.discard)
        elif command["op"] == "cancel":
            tasks[command["id"]].cancel()
        elif command["op"] == "write":
            with contextlib.suppress(holdfast.Error):
                await write(clients[command["client"]], command)
            emit("result", command, state="done")
    os._exit(0)


if __name__ == "__main__":
    # Errors must be freed by their reference counts, so `collect` does nothing.
    gc.disable()
    emit("ready", {"id": 0})
    run_threads() if KIND == "threads" else asyncio.run(run_asyncio())
