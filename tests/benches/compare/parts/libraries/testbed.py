"""Starts the servers that the applications call, with or without TLS, and stores the keys that they read."""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property

from harness import holdfast, valkey
from harness.process import Service, free_ports, scratch
from harness.tls import Credentials

from ...rounds import wait_until_quiet
from ...settings import TARGET, Settings
from ...waves.driver import fill
from ...waves.workloads import Keys, Workload

#: redis-py keeps values locally only if the server is Redis 7.4 or later.
REDIS = TARGET / "redis/bin/redis-server"

Options = dict[str, object]


class Testbed:
    """Each property returns the options of an application, and starts its server if need be."""

    def __init__(self, settings: Settings, keys: Sequence[Keys], stack: ExitStack, *, is_secure: bool) -> None:
        self._settings, self._keys, self._stack = settings, keys, stack
        self.directory = stack.enter_context(scratch(settings.directory))
        self._credentials = Credentials.create(self.directory) if is_secure else None

    @cached_property
    def holdfast(self) -> Options:
        config = self._credentials.config() if self._credentials else {}
        cluster = self._stack.enter_context(holdfast.running(self.directory, self._settings.builds[0], config))
        self._fill(cluster, self._credentials)
        followers_first = sorted(cluster.servers, key=lambda node: node is cluster.leader)
        return self._options([node.client_port for node in followers_first], is_holdfast=True)

    @cached_property
    def valkey(self) -> Options:
        return self._start_peer(valkey.resp_program("server"))

    @cached_property
    def redis(self) -> Options:
        return self._start_peer(str(REDIS))

    def _start_peer(self, program: str) -> Options:
        [tls_port] = free_ports(1)
        options: list[object] = []
        if credentials := self._credentials:
            options += ["--tls-port", tls_port, "--tls-auth-clients", "no"]
            options += ["--tls-cert-file", credentials.cert, "--tls-key-file", credentials.key]
        peer = self._stack.enter_context(valkey.running(program, self.directory, options))
        self._fill(peer, None)
        return self._options([tls_port if credentials else peer.port], is_holdfast=False)

    def _fill(self, service: Service, credentials: Credentials | None) -> None:
        for keys in self._keys:
            fill(service, service.port, Workload(keys), credentials)
        wait_until_quiet(service)

    def _options(self, ports: Sequence[int], *, is_holdfast: bool) -> Options:
        credentials = self._credentials
        return {
            "is_holdfast": is_holdfast,
            "is_near": False,
            "addresses": [f"127.0.0.1:{port}" for port in ports],
            "ca": str(credentials.ca) if credentials else "",
            "token": credentials.token if credentials else "",
        }
