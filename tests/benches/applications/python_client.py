"""The Python application of the benchmark; see ../compare/parts/libraries/application.py.

The first argument is `threads` or `asyncio`.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from time import perf_counter
from typing import Any

import hiredis  # type: ignore[import-not-found]
import holdfast
import redis
import redis.asyncio
import redis.cache
import redis.utils

Command = dict[str, Any]
#: Takes a key, and returns the value. With asyncio, the result is awaited.
Operation = Callable[[str], Any]

TTL_SECONDS = 3600
VALUE = os.urandom(256)
ROW = {"id": 7, "name": "Ada Lovelace", "plan": "pro", "seats": 7, "roles": ["admin", "billing"], "note": "x" * 150}
new_keys = map(f"new/{os.getpid()}/{{}}".format, itertools.count())


def row(key: str) -> dict[str, Any]:
    return ROW


async def async_row(key: str) -> dict[str, Any]:
    return ROW


def holdfast_threads(client: holdfast.Client, keys: list[str]) -> dict[str, Operation]:
    def store(key: str) -> bytes:
        client.set(key, VALUE, ttl=TTL_SECONDS)
        return VALUE

    return {
        "get": lambda key: client.get(key).value,
        "batch": lambda _: last_value(client.batch_get(keys)),
        "load-hit": lambda key: client.get_or_load(key, bytes, ttl=TTL_SECONDS),
        "load-miss": lambda _: client.get_or_load(next(new_keys), lambda: VALUE, ttl=TTL_SECONDS),
        "decorator": client.cached(ttl=TTL_SECONDS)(row),
        "set": store,
    }


def holdfast_asyncio(client: holdfast.aio.Client, keys: list[str]) -> dict[str, Operation]:
    async def get(key: str) -> Any:
        return (await client.get(key)).value

    async def batch(_: str) -> Any:
        return last_value(await client.batch_get(keys))

    async def store(key: str) -> bytes:
        await client.set(key, VALUE, ttl=TTL_SECONDS)
        return VALUE

    return {
        "get": get,
        "batch": batch,
        "load-hit": lambda key: client.get_or_load(key, bytes, ttl=TTL_SECONDS),
        "load-miss": lambda _: client.get_or_load(next(new_keys), lambda: VALUE, ttl=TTL_SECONDS),
        "decorator": client.cached(ttl=TTL_SECONDS)(async_row),
        "set": store,
    }


def last_value(batch: Any) -> Any:
    """Takes every value, so that a library gains nothing from building them lazily."""
    return [answer.value for answer in batch.results][-1]


def redis_threads(client: Any, keys: list[str]) -> dict[str, Operation]:
    def store(key: str) -> bytes:
        client.set(key, VALUE, ex=TTL_SECONDS)
        return VALUE

    def decorated(key: str) -> Any:
        name = f"row({json.dumps(key)})"
        if found := client.get(name):
            return json.loads(found)
        client.set(name, json.dumps(row(key)), ex=TTL_SECONDS)
        return ROW

    return {
        "get": client.get,
        "batch": lambda _: client.mget(keys)[-1],
        "load-hit": client.get,
        "load-miss": lambda _: client.get(key := next(new_keys)) or store(key),
        "decorator": decorated,
        "set": store,
    }


def redis_asyncio(client: Any, keys: list[str]) -> dict[str, Operation]:
    async def batch(_: str) -> Any:
        return (await client.mget(keys))[-1]

    async def store(key: str) -> bytes:
        await client.set(key, VALUE, ex=TTL_SECONDS)
        return VALUE

    async def load(_: str) -> Any:
        return await client.get(key := next(new_keys)) or await store(key)

    async def decorated(key: str) -> Any:
        name = f"row({json.dumps(key)})"
        if found := await client.get(name):
            return json.loads(found)
        await client.set(name, json.dumps(await async_row(key)), ex=TTL_SECONDS)
        return ROW

    return {
        "get": client.get,
        "batch": batch,
        "load-hit": client.get,
        "load-miss": load,
        "decorator": decorated,
        "set": store,
    }


def connect(is_async: bool, options: Command) -> tuple[str, Callable[[list[str]], dict[str, Operation]]]:
    """Returns the library's name, and the function that builds its operations."""
    ca = options["ca"]
    if options["is_holdfast"]:
        settings: dict[str, Any] = {"tls": holdfast.Tls(ca=ca), "token": options["token"]} if ca else {}
        settings |= {"near_cache": True} if options["is_near"] else {}
        if is_async:
            async_client = holdfast.aio.Client(options["addresses"], **settings)
            return "Holdfast", lambda keys: holdfast_asyncio(async_client, keys)
        client = holdfast.Client(options["addresses"], **settings)
        return "Holdfast", lambda keys: holdfast_threads(client, keys)

    if not redis.utils.HIREDIS_AVAILABLE:
        sys.exit("redis-py does not use hiredis; run `.ci/install bench-libraries`")
    host, port = options["addresses"][0].split(":")
    settings = {"ssl": True, "ssl_ca_certs": ca} if ca else {}
    settings |= {"protocol": 3, "cache_config": redis.cache.CacheConfig()} if options["is_near"] else {}
    rival = (redis.asyncio.Redis if is_async else redis.Redis)(host=host, port=int(port), **settings)
    operations = redis_asyncio if is_async else redis_threads
    name = f"redis-py {redis.__version__} with hiredis {hiredis.__version__}"
    return name, lambda keys: operations(rival, keys)


def run_threads(options: Command) -> None:
    name, operations = connect(False, options)
    emit(name)
    # A library may keep a connection for each thread, so the threads outlive a slice.
    pool = ThreadPoolExecutor(max_workers=64)

    def call_all(operation: Operation, command: Command, first: int) -> list[float]:
        keys, stride, length = command["keys"], command["stride"], expected_length(command)
        seconds = []
        for call in range(first, command["calls"], command["callers"]):
            started = 0 if call % stride else perf_counter()
            if len(operation(keys[call % len(keys)])) != length:
                raise ValueError(f"wrong result of {command['op']}")
            if started:
                seconds.append(perf_counter() - started)
        return seconds

    for command in map(json.loads, sys.stdin):
        operation = operations(command["keys"])[command["op"]]
        others = [pool.submit(call_all, operation, command, first) for first in range(1, command["callers"])]
        emit([*call_all(operation, command, 0), *(seconds for other in others for seconds in other.result())])


def run_asyncio(options: Command) -> None:
    async def call_all(operation: Operation, command: Command, first: int) -> list[float]:
        keys, stride, length = command["keys"], command["stride"], expected_length(command)
        seconds = []
        for call in range(first, command["calls"], command["callers"]):
            started = 0 if call % stride else perf_counter()
            if len(await operation(keys[call % len(keys)])) != length:
                raise ValueError(f"wrong result of {command['op']}")
            if started:
                seconds.append(perf_counter() - started)
        return seconds

    async def serve() -> None:
        name, operations = connect(True, options)
        emit(name)
        # The loop keeps running between slices, as a near cache needs.
        while line := await asyncio.to_thread(sys.stdin.readline):
            command = json.loads(line)
            operation = operations(command["keys"])[command["op"]]
            shares = await asyncio.gather(*(call_all(operation, command, first) for first in range(command["callers"])))
            emit([seconds for share in shares for seconds in share])

    asyncio.run(serve())


def expected_length(command: Command) -> int:
    return len(ROW) if command["op"] == "decorator" else int(command["value_bytes"])


def emit(reply: object) -> None:
    print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    (run_asyncio if sys.argv[1] == "asyncio" else run_threads)(json.loads(sys.argv[2]))
