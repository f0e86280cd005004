"""Clients keep the origin's URL, because DNS leads them to a proxy that has a certificate for the origin's name.

The test's own hosts file is that of the clients. Each node has another, which leads to the real origin.
"""

import os
import subprocess

import pytest
import trustme
from api import call
from guide_cluster import ALLOW_WRITES, GuideCluster
from harness.process import free_ports, spawn
from servers.django_rest import DjangoRest
from servers.node import Oidc

NAME = "api.example.test"
URL = f"https://{NAME}"
# These exist only in the test's namespace. Unlike one on loopback, a listener there needs one of the sections below.
PROXY_ADDRESS = "192.0.2.1"
ORIGIN_ADDRESS = "192.0.2.2"
PUBLIC_READS = {"auth": {"public": {"read": ["api/*"]}, "clients": {"ops": {"tokens": ["ops"], "admin": True}}}}
# `auth.public` cannot grant writes, and the clients have no Holdfast credential.
NO_AUTH = {"security": {"insecure": True}}
# One process, because a user namespace has no other user for the workers.
TERMINATOR = """
daemon off; master_process off; user root; pid nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {{
        listen {address}:443 ssl; listen 127.0.0.1:{ready_port};
        ssl_certificate origin.pem; ssl_certificate_key origin.pem;
        location / {{ proxy_pass {url}; proxy_set_header Host $host; proxy_set_header X-Forwarded-Proto https; }}
    }}
}}
"""
pytestmark = pytest.mark.isolated
each_server = pytest.mark.parametrize("kind", [DjangoRest, Oidc], ids=lambda kind: kind.name)


def issue_certificate(directory, stem, *names):
    """Writes STEM.pem, and the certificate of its own CA to STEM-ca.pem."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(directory / f"{stem}-ca.pem")
    authority.issue_cert(*names).private_key_and_cert_chain_pem.write_to_path(directory / f"{stem}.pem")


def write_hosts(path, address):
    path.write_text(f"127.0.0.1 localhost\n{address} {NAME}\n")
    return path


def terminate_tls(stack, directory, server):
    """Starts nginx as the origin's HTTPS port."""
    [port] = free_ports(1)
    issue_certificate(directory, "origin", NAME)
    (directory / "nginx.conf").write_text(TERMINATOR.format(address=ORIGIN_ADDRESS, ready_port=port, url=server.url))
    command = ["nginx", "-p", directory, "-e", "stderr", "-c", directory / "nginx.conf"]
    nginx = stack.enter_context(spawn(command, directory / "nginx.log"))
    nginx.wait_until_ready(lambda: call(port, "/").status < 500)
    return nginx


class NamedCluster(GuideCluster):
    """The follower's proxy listens on port 443."""

    def __init__(self, stack, directory, access):
        self.files, self.access = directory, access
        (directory / "ops.token").write_text(os.urandom(32).hex())
        hosts = write_hosts(directory / "hosts-of-nodes", ORIGIN_ADDRESS)
        self.launcher = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts]
        super().__init__(stack, directory, URL, [ALLOW_WRITES])

    def config(self, node, apis):
        config = super().config(node, apis)
        config["tls"] = {"client": dict.fromkeys(["cert", "key"], str(self.files / "proxy.pem"))}
        config["upstreams"]["api"]["http"]["tls"] = {"ca": str(self.files / "origin-ca.pem")}
        config["secrets"] = {"ops": {"file": str(self.files / "ops.token")}}
        if node == "node0":
            config["proxies"]["api"]["listen"] = f"{PROXY_ADDRESS}:443"
        return config | self.access

    def run_cli(self, *arguments):
        # The client port has the proxy's certificate too.
        tls = ["--ca", self.files / "proxy-ca.pem", "--server-name", NAME]
        return super().run_cli(*tls, "--token-file", self.files / "ops.token", *arguments)


def start_behind_name(stack, directory, monkeypatch, kind, access):
    """Returns the server, its HTTPS port and the cluster."""
    for address in (PROXY_ADDRESS, ORIGIN_ADDRESS):
        subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
    server = kind(stack, directory, URL)
    nginx = terminate_tls(stack, directory, server)
    issue_certificate(directory, "proxy", NAME)
    cache = NamedCluster(stack, directory, access)
    subprocess.run(["mount", "--bind", write_hosts(directory / "hosts", PROXY_ADDRESS), "/etc/hosts"], check=True)
    # The clients do not trust the origin's certificate, so no request can go past the proxy.
    for variable in ("REQUESTS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"):
        monkeypatch.setenv(variable, str(directory / "proxy-ca.pem"))
    return server, nginx, cache


@each_server
def test_results_have_no_difference(stack, tmp_path, monkeypatch, kind):
    server, _, _ = start_behind_name(stack, tmp_path, monkeypatch, kind, NO_AUTH)
    assert server.exercise(URL) == kind.expected


@each_server
def test_links_in_bodies_survive_an_outage_and_a_restart(stack, tmp_path, monkeypatch, kind):
    server, nginx, cache = start_behind_name(stack, tmp_path, monkeypatch, kind, PUBLIC_READS)
    server.populate(server.url)
    for _ in range(2):
        assert server.read(URL) == kind.stored
    server.stop()
    nginx.process.kill()
    assert server.read(URL) == kind.stored
    advice = cache.advice()
    assert "upstream" in advice and "body_links" not in advice
    cache.restart()
    assert server.read(URL) == kind.stored
    assert cache.count_requests("stale") == cache.count_requests() > 0
