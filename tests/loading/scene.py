"""What a scenario works with: a library, a cluster and a key of its own."""

from __future__ import annotations

import copy
import http.client
import itertools
import json
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import driver
from driver import PATIENCE_SECONDS, Call, Driver
from harness.holdfast import Node, cluster, under_test
from harness.origin import Origin

#: The lowest level with all that the libraries use.
FEATURE_LEVEL = 20
#: How long calls get to do what they must not.
QUIET_SECONDS = 1.5
#: The default of every library.
CLIENT_TIMEOUT_SECONDS = 5

CONFIG: dict[str, Any] = {
    "storage": {"engine": "memory"},
    "policy_defaults": {"placeholder": "placeholder", "error_ttl": "1m", "min_refresh_interval": "1ms"},
    "policies": [
        {"match": "async/*", "leases": True, "fetch_on_miss": "async"},
        {"match": "brief/*", "leases": True, "error_ttl": "3s"},
        {"match": "patient/*", "leases": True, "soft_timeout": "4s", "min_refresh_interval": "30s"},
        {"match": "lenient/*", "leases": True, "stale_while_revalidate": "10s"},
    ],
}


@contextmanager
def started(
    directory: Path,
    nodes: int,
    shards: int = 1,
    config: Mapping[str, object] = CONFIG,
    cluster_keys: Mapping[str, object] | None = None,
) -> Iterator[list[Node]]:
    """Yields the nodes of a new cluster, followers first."""
    with cluster(under_test(), directory, config, nodes=nodes, shards=shards, cluster_keys=cluster_keys) as running:
        until("the feature level has risen", lambda: all(_level(node) >= FEATURE_LEVEL for node in running))
        yield sorted(running, key=lambda node: node.metric("is_leader"))


@contextmanager
def started_with_origin(directory: Path) -> Iterator[list[Node]]:
    """Yields a cluster that fetches the keys under `fetched/`. Each fetch returns a new value."""
    numbers = itertools.count()
    with Origin(lambda: b"%d" % next(numbers)).in_thread() as origin:
        config = CONFIG | {
            "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin.port}/{{1}}"}}},
            "policies": [*CONFIG["policies"], {"match": "fetched/*", "upstream": "origin", "ttl": "5s"}],
        }
        with started(directory, nodes=3, shards=2, config=config) as nodes:
            yield nodes


@contextmanager
def started_with_placement(directory: Path) -> Iterator[list[Node]]:
    """Yields a cluster in which no node holds every shard."""
    config = CONFIG | {"storage": {"engine": "rocksdb"}}
    shards = 5
    with started(directory, nodes=4, shards=shards, config=config, cluster_keys={"replicas": 3}) as nodes:
        until("each node has given up a shard", lambda: all(node.metric("replicas_held") < shards for node in nodes))
        yield nodes


class Scene:
    def __init__(
        self, library: str, nodes: Sequence[Node], stack: ExitStack, *, has_speed_targets: bool = False
    ) -> None:
        self.library = library
        self.nodes = nodes
        self.key = f"key/{uuid.uuid4()}"
        self.tag = f"tag:{uuid.uuid4()}"
        self._stack = stack
        self._has_speed_targets = has_speed_targets

    def target(self, seconds: float) -> float:
        """Returns the limit of a wait that has this speed target. Only a benchmark run enforces the target."""
        return seconds if self._has_speed_targets else PATIENCE_SECONDS

    def process(self) -> Driver:
        """Starts another application, which has connected to the cluster."""
        endpoints = [f"127.0.0.1:{node.client_port}" for node in self.nodes]
        app = self._stack.enter_context(driver.running(self.library, endpoints))
        assert app.call(f"key/{uuid.uuid4()}").finish("warm").result() == ("fresh", "warm")
        return app

    @cached_property
    def app(self) -> Driver:
        return self.process()

    def call(self, client: str = "a", **options: object) -> Call:
        return self.app.call(self.key, "call", client, **options)

    def calls(self, count: int, client: str = "a", **options: object) -> list[Call]:
        return [self.call(client, **options) for _ in range(count)]

    def write(self, kind: str, client: str = "a") -> None:
        """Changes the key through a client, whether or not the cluster is available."""
        target = self.tag if kind == "tag" else self.key
        assert self.app.call(target, "write", client, kind=kind).result() == ("done", "")

    def store_stale(self, value: str) -> None:
        self.store(value, "ttl=1ms&stale_while_revalidate=1h")
        self.await_stored("stale", value)

    def with_other_key(self) -> Scene:
        """Returns a scene with the same application."""
        other = copy.copy(self)
        other.app = self.app
        other.key = f"key/{uuid.uuid4()}"
        return other

    def only_loader(self, calls: Sequence[Call], seconds: float = PATIENCE_SECONDS) -> Call:
        """Returns the one call that loads, once the others have had the time to join it."""
        assert self.app.wait(lambda: any(call.has("loading") for call in calls), seconds), "no call loads"
        loader = next(call for call in calls if call.has("loading"))
        self.keep_waiting([call for call in calls if call is not loader])
        return loader

    def keep_waiting(self, calls: Sequence[Call], seconds: float = QUIET_SECONDS) -> None:
        time.sleep(seconds)
        for call in calls:
            assert not call.has("loading"), "a second loader runs"
            assert not call.has("result"), f"a waiting call returned {call.result()}"

    def load_in_turn(self, clients: Sequence[str], target_seconds: float, **options: object) -> None:
        """Has each client load a new key, and fails if each call waited for its client's timeout.

        The calls share one generous deadline. Their timeouts would add up to more, but a stall of the machine does not.
        """
        assert len(clients) * CLIENT_TIMEOUT_SECONDS > PATIENCE_SECONDS
        limit, deadline = self.target(target_seconds), time.monotonic() + PATIENCE_SECONDS
        for number, client in enumerate(clients):
            call = self.app.call(f"key/{uuid.uuid4()}", "call", client, **options)
            assert call.loading(limit).finish("direct").result(limit) == ("fresh", "direct")
            assert time.monotonic() < deadline, f"{number + 1} calls took over {PATIENCE_SECONDS} s"

    def serve_in_turn(self, result: tuple[str, str]) -> None:
        """Fails if one call after another waits for seconds. Like `load_in_turn`, it has one generous deadline."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        for number, client in enumerate("ab" * 8):
            assert self.call(client).result(self.target(1)) == result
            assert time.monotonic() < deadline, f"{number + 1} calls took over {PATIENCE_SECONDS} s"

    def connected_clients(self, count: int) -> list[str]:
        """Returns the names of new clients that have each completed a call."""
        names = [f"client{number}" for number in range(count)]
        for name in names:
            assert self.app.call(f"key/{uuid.uuid4()}", "call", name).finish("warm").result() == ("fresh", "warm")
        return names

    def await_ended_lease(self, outcome: str, before: int = 0) -> None:
        """Tells a released lease from one that was left to lapse. The scenario needs a cluster of its own."""
        until(f"the lease is {outcome}", lambda: sum(self.nodes[-1].samples("leases_total", f'"{outcome}"')) > before)

    def store(self, value: str, query: str = "") -> None:
        self._write("PUT", f"/v1/kv/{self.key}?{query}", value)

    def try_store(self, value: str) -> bool:
        """Returns whether the first node has acknowledged the write. Other nodes may not have it yet."""
        return _request(self.nodes[0], "PUT", f"/v1/kv/{self.key}", value)[0] // 100 == 2

    def delete(self) -> None:
        self._write("DELETE", f"/v1/kv/{self.key}", "")

    def invalidate(self, **target: str) -> None:
        self._write("POST", "/v1/invalidate", json.dumps(target or {"key": self.key}))

    def stored(self) -> tuple[str, str]:
        """Returns the key's state and value, once every node has the earlier writes."""
        for node in self.nodes:
            status, state, body = _request(node, "GET", f"/v1/kv/{self.key}", "")
            assert status in (200, 404), body
        return state.lower(), body if status == 200 else ""

    def inspect(self) -> Any:
        """Returns the output of `holdfast inspect`, which does not count as a read."""
        endpoint = f"127.0.0.1:{self.nodes[0].client_port}"
        command = [under_test("holdfast"), "--endpoints", endpoint, "inspect", self.key, "-o", "json"]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=PATIENCE_SECONDS).stdout)

    def await_stored(self, state: str, value: str = "") -> None:
        until(f"the key is {state} with {value!r}", lambda: self.stored() == (state, value))
        # The change may have come after the first nodes were read.
        self.stored()

    def _write(self, method: str, path: str, body: str) -> None:
        status, _, text = _request(self.nodes[0], method, path, body)
        assert status // 100 == 2, text
        self.stored()


def until(what: str, condition: Callable[[], object], seconds: float = PATIENCE_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)


def _level(node: Node) -> float:
    return min(node.samples("feature_level"), default=0)


def _request(node: Node, method: str, path: str, body: str) -> tuple[int, str, str]:
    headers = {"holdfast-consistency": "linearizable"} if method == "GET" else {}
    with closing(http.client.HTTPConnection("127.0.0.1", node.client_port, timeout=PATIENCE_SECONDS)) as connection:
        connection.request(method, path, body or None, headers)
        response = connection.getresponse()
        return response.status, response.getheader("holdfast-state", ""), response.read().decode()
