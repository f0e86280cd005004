"""Starts three nodes with the file of docs/guides/http-api.md, and with the settings that a test adds to it."""

import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from api import until
from caches import Cluster
from harness.holdfast import under_test
from harness.process import restart


class Setting(NamedTuple):
    """`words` are how `holdfast check` names the setting. In `upstream`, PROXY is the proxy's address."""

    words: str
    proxy: dict = {}
    upstream: dict = {}


ALLOW_WRITES = Setting("`allow_writes: true`", proxy={"allow_writes": True})
HOST = Setting("`headers: {host:", upstream={"headers": {"host": "PROXY"}})


class GuideCluster(Cluster):
    """Its first node always follows, so that `base_url` and the links to it stay the same after a restart."""

    settings = {}

    def __init__(self, stack, directory, origin_url, added):
        self.stack = stack
        api = SimpleNamespace(name="api", url=origin_url, secrets={}, upstream={}, proxy={"default_ttl": "0s"})
        for setting in added:
            api.upstream |= setting.upstream
            api.proxy |= setting.proxy
        super().__init__(stack, Path(tempfile.mkdtemp(prefix="cluster", dir=directory)), [api])
        self.wait_until_ready()
        self.base_url = self.url(api)

    def config(self, node, apis):
        # One of requests' own tests sends this name as `Host`.
        return super().config(node, apis) | {"security": {"allowed_hosts": ["httpbin.org"]}}

    def choose(self):
        first, second, _ = self.servers
        until(lambda: sum(node.metric("is_leader") for node in self.servers) == 1)
        if first.metric("is_leader"):
            self.run_cli("cluster", "transfer-leader", second.name).check_returncode()
            until(lambda: second.metric("is_leader") and not first.metric("is_leader"))
        return first

    def restart(self):
        # A scan commits the pending fills, which a stop of all nodes at once may lose.
        self.run_cli("scan", "api/", "--keys-only").check_returncode()
        self.servers = restart(self.servers, self.stack)
        self.wait_until_ready()

    def advice(self):
        """Returns the report of `holdfast check`."""
        return self.run_cli("check").stdout

    def count_requests(self, outcome=""):
        """Returns how many requests the follower's proxy has answered since it started."""
        assert not self.node.metric("is_leader")
        return sum(self.node.samples("proxy_requests_total", outcome and f'outcome="{outcome}"'))

    def run_cli(self, *arguments):
        command = [under_test("holdfast"), "--endpoints", f"127.0.0.1:{self.servers[0].client_port}", *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)
