"""Starts Holdfast clusters and nginx, each with one proxy for every given API."""

import json
import os
import subprocess

from api import call, until
from compare.peers import NGINX, NGINX_CACHE_PATH
from harness.holdfast import LISTENERS, Node, under_test
from harness.process import free_ports, spawn
from stock_apis import LIFETIME_SECONDS, NGINX_STALE


class Cluster:
    """Three nodes with one shard, whose clients use a follower."""

    name = "follower"
    title = "Holdfast, on a follower"
    size = 3
    settings = {"shards": 1}
    launcher = ()

    def __init__(self, stack, directory, apis):
        self.directory, self.servers = directory, []
        names = [*LISTENERS, *(api.name for api in apis)]
        free = iter(free_ports(self.size * len(names)))
        self.ports = {f"node{number}": {name: next(free) for name in names} for number in range(self.size)}
        for node, ports in self.ports.items():
            path, log = directory / f"{node}.yaml", directory / f"{node}.log"
            path.write_text(json.dumps(self.config(node, apis)))
            command = [*self.launcher, under_test(), "--config", path]
            server = stack.enter_context(spawn(command, log, is_graceful=False))
            self.servers.append(Node(server.process, log, directory / node, ports["client"], ports["admin"], 0, 0))

    def config(self, node, apis):
        peers = [f"127.0.0.1:{ports['peer']}" for ports in self.ports.values()]
        listen = {name: f"127.0.0.1:{port}" for name, port in self.ports[node].items()}
        return {
            "node": {"name": node, "data_dir": str(self.directory / node)},
            "listen": {name: listen[name] for name in LISTENERS},
            "cluster": {"expect": self.size, "discover": peers} | self.settings,
            "secrets": {name: secret for api in apis for name, secret in api.secrets.items()},
            "upstreams": {api.name: self.upstream(api) for api in apis},
            "proxies": {it.name: {"listen": listen[it.name], "upstream": it.name} | it.proxy for it in apis},
        }

    def upstream(self, api):
        settings = json.dumps(api.upstream).replace("PROXY", f"127.0.0.1:{self.ports['node0'][api.name]}")
        return {"http": {"url": api.url} | json.loads(settings)}

    def wait_until_ready(self):
        """Also chooses the node that clients use, because a restart can change the roles."""
        for node in self.servers:
            node.wait_until_ready(node.is_writable)
        until(lambda: all(node.metric("feature_level") > 1 for node in self.servers))
        self.node = self.choose()

    def choose(self):
        until(lambda: sum(node.metric("is_leader") for node in self.servers) == 1)
        return next(node for node in self.servers if not node.metric("is_leader"))

    def port(self, api):
        return self.ports[self.node.name][api.name]

    def url(self, api):
        return f"http://127.0.0.1:{self.port(api)}"


class SingleNode(Cluster):
    name = "single"
    size = 1

    def choose(self):
        return self.servers[0]


class PlacedCluster(Cluster):
    """Four nodes, of which three hold the only shard with keys. Clients use the fourth."""

    name = "placement"
    title = "Holdfast, on a node without the shard"
    size = 4
    settings = {"shards": 2, "slot_rule": "redis", "replicas": 3}

    def choose(self):
        command = [under_test("holdfast"), "-e", f"127.0.0.1:{self.servers[0].client_port}", "cluster", "status"]

        def replicas():
            nodes = json.loads(subprocess.check_output([*command, "-o", "json"]))["nodes"]
            return {node["name"]: node.get("replicas", 0) for node in nodes}

        until(lambda: sorted(replicas().values()) == [1, 2, 2, 2])
        held = replicas()
        return next(node for node in self.servers if held[node.name] == 1)


class Nginx:
    name = "nginx"
    title = "nginx"

    def __init__(self, stack, directory, apis):
        self.directory = directory
        self.ready_port, *ports = free_ports(1 + len(apis))
        self.ports = {api.name: port for api, port in zip(apis, ports, strict=True)}
        http = f"{NGINX_CACHE_PATH} proxy_cache cache; proxy_cache_revalidate on; proxy_http_version 1.1;"
        http += f"proxy_cache_valid 200 206 404 {LIFETIME_SECONDS}s; {NGINX_STALE}"
        for api in apis:
            server = f"{api.nginx_maps} server {{ listen 127.0.0.1:{self.port(api)}; {api.nginx} }}"
            http += server.replace("ORIGIN", api.url)
        user, path = "user root;" if os.geteuid() == 0 else "", directory / "nginx.conf"
        path.write_text(
            NGINX.format(user=user, processes="worker_processes 1", http=http, port=self.ready_port, location="")
        )
        command = ["nginx", "-p", directory, "-e", "stderr", "-c", path]
        self.servers = [stack.enter_context(spawn(command, directory / "nginx.log"))]

    def wait_until_ready(self):
        self.servers[0].wait_until_ready(lambda: call(self.ready_port, "/ready").status == 200)

    def port(self, api):
        return self.ports[api.name]
