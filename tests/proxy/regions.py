"""Starts clusters that span regions and can be partitioned, in front of an origin with an endpoint in each region."""

import os
import socket
import struct
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from api import FRESH, Api, call, until
from harness.holdfast import Node, start_node, under_test
from harness.process import free_ports, scratch

HOME, FAR = "eu", "us"
#: From sock_diag(7) and netlink(7).
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1


class Document:
    """A route that serves the body of the last PUT."""

    def __init__(self, headers=FRESH, body=b"first"):
        self.headers = headers
        self.body = body

    def __call__(self, request):
        if request.method == "PUT":
            self.body = request.body
        return 200, self.headers, self.body


class Network:
    """Relays the connections between nodes.

    Those of an isolated node are silent. They close when it is reconnected, as after a long partition.
    """

    def __init__(self, stack):
        self._stack = stack
        self._isolated = None
        self._changed = threading.Condition()
        self.nodes = []

    def relay(self, own_port, port, index):
        """Relays from `own_port` to `port`, on which `nodes[index]` will listen."""
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", own_port)))
        # Closing alone would not end the `accept`.
        self._stack.callback(listener.shutdown, socket.SHUT_RDWR)
        _start(self._accept, listener, port, index)

    @contextmanager
    def isolated(self, node):
        self._isolate(self.nodes.index(node))
        try:
            yield
        finally:
            self._isolate(None)

    def _isolate(self, index):
        with self._changed:
            self._isolated = index
            self._changed.notify_all()

    def _accept(self, listener, port, index):
        with suppress(OSError):
            while True:
                _start(self._connect, listener.accept()[0], port, index)

    def _connect(self, client, port, index):
        with client, suppress(OSError):
            # A connection of a node that is still starting, or that has closed it, is refused.
            if (caller := self.caller(client)) is None:
                return
            with socket.create_connection(("127.0.0.1", port)) as server:
                replies = _start(self._forward, server, client, {caller, index})
                self._forward(client, server, {caller, index})
                replies.join()

    def _forward(self, source, sink, ends):
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while chunk := source.recv(1 << 16):
                with self._changed:
                    if self._isolated in ends:
                        self._changed.wait_for(lambda: self._isolated not in ends)
                        break
                sink.sendall(chunk)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def caller(self, client):
        """Returns the index of the node that owns a connection's other end. All nodes call from one address."""
        other_end = f"socket:[{_peer_inode(client)}]"
        return next((index for index, node in enumerate(self.nodes) if other_end in _open_files(node)), None)


@dataclass(frozen=True)
class Regions:
    """The voters are in `HOME`, and `far` is a learner in `FAR`."""

    voters: list[Node]
    far: Node
    endpoints: dict[str, Api]
    network: Network

    @property
    def nodes(self):
        return [*self.voters, self.far]

    def serve(self, path, route):
        """Serves one route in all regions."""
        for endpoint in self.endpoints.values():
            endpoint.routes[path] = route

    def serve_lagging(self, path, headers=FRESH):
        """Serves a document whose writes never reach the other region."""
        for endpoint in self.endpoints.values():
            endpoint.routes[path] = Document(headers)

    def reads(self, path):
        """Returns the region of each GET of a path, with those of `HOME` first."""
        requests = ((region, request) for region, api in self.endpoints.items() for request in api.seen(path))
        return [region for region, request in requests if request.method == "GET"]


def leader_last(nodes):
    """Waits until the nodes of one shard agree that one of them leads, and returns them with that one last."""
    leads = {}

    def has_settled():
        leads.update((node, node.metric("is_leader")) for node in nodes)
        has_leader = all(node.metric("has_leader") for node in nodes)
        return has_leader and sum(leads.values()) == 1 and len({node.metric("term") for node in nodes}) == 1

    until(has_settled)
    return sorted(nodes, key=leads.get)


def cached(node, target, **headers):
    """Returns the body that a node serves without calling the origin, if any."""
    response = call(node.proxy_port, target, Cache_Control="only-if-cached", **headers)
    return response.body if response.status == 200 else None


@contextmanager
def two_regions(directory, *, voters=1, shards=1, upstream=None, **config):
    """Yields a cluster with the proxy `api`, and with default settings. The voters run in `directory`."""
    with ExitStack() as stack:
        root = stack.enter_context(scratch(directory))
        endpoints = {region: stack.enter_context(closing(Api())) for region in (HOME, FAR)}
        http = {"endpoints": [{"url": api.url, "region": region} for region, api in endpoints.items()]}
        network = Network(stack)
        relay_ports = free_ports(voters + 1)
        peers = [f"127.0.0.1:{port}" for port in relay_ports]
        for index, place in enumerate([{"region": HOME}] * voters + [{"region": FAR, "role": "learner"}]):
            sections = {
                "node": place,
                "cluster": {"expect": voters, "discover": peers[:voters], "shards": shards},
                "advertise": {"peer": peers[index]},
                "upstreams": {"api": {"http": http} | (upstream or {})},
                "proxies": {"api": {"upstream": "api", "allow_writes": True}},
            }
            ports = free_ports(5)
            network.relay(relay_ports[index], ports[0], index)
            command = ["env", "--chdir", directory if index < voters else "/", under_test()]
            network.nodes.append(start_node(command, root / f"node{index + 1}", ports, sections | config, stack))
        for node in network.nodes:
            node.wait_until_ready(node.is_writable)
        until(lambda: all(node.metric("feature_level") > 1 for node in network.nodes))
        if shards == 1:
            leader_last(network.nodes)
        yield Regions(network.nodes[:-1], network.nodes[-1], endpoints, network)


def _peer_inode(client):
    """Returns the inode of a loopback connection's other end, or None if that is gone.

    Reading all of /proc/net/tcp can take longer than a node waits, when earlier tests have left many closed sockets.
    """
    (source_host, source), (target_host, target) = client.getpeername(), client.getsockname()
    # An `inet_diag_req_v2` for any state and cookie, behind its `nlmsghdr`.
    request = struct.pack("=BB2xi", socket.AF_INET, socket.IPPROTO_TCP, -1)
    request += struct.pack("!HH16s16s4xq", source, target, *map(socket.inet_aton, (source_host, target_host)), -1)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(struct.pack("=IHH8x", 16 + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST) + request)
        reply = kernel.recv(4096)
    (kind,) = struct.unpack_from("=4xH", reply)
    return struct.unpack_from("=84xI", reply)[0] if kind == SOCK_DIAG_BY_FAMILY else None


def _open_files(node):
    files = set()
    for descriptor in Path(f"/proc/{node.process.pid}/fd").glob("*"):
        with suppress(OSError):
            files.add(os.readlink(descriptor))
    return files


def _start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
