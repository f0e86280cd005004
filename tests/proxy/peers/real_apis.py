"""Real servers on loopback, each with its stock client and Holdfast's settings for it. See `stock_apis`."""

import json
import os
import subprocess
import tempfile
from collections import Counter
from pathlib import Path

import hvac
import programs
from api import call
from harness.process import free_ports, spawn
from harness.seed import seeded_bytes
from programs import in_new_process, run
from stock_apis import CALLERS, ScriptedApi, StockApi


class ServerApi(StockApi):
    """An API whose origin is a child process."""

    def start(self, stack, directory, command, port):
        # The user's own settings for these servers could name other hosts.
        isolated = ["env", "-i", f"PATH={os.environ['PATH']}", f"HOME={directory}", *command]
        self.server = stack.enter_context(spawn(isolated, directory / f"{self.name}.log", is_graceful=False))
        self.url = f"http://127.0.0.1:{port}"


class Vault(ServerApi):
    name = "vault"
    title = "hvac, with two tokens, against Vault"
    proxy = {"fallback": "all"}

    def __init__(self, stack, directory):
        [port] = free_ports(1)
        # Vault would also listen on the next port, and one of its drivers would start a D-Bus daemon.
        (directory / "vault.hcl").write_text("disable_clustering = true")
        command = ["DBUS_SESSION_BUS_ADDRESS=disabled:", "vault", "server", f"-config={directory / 'vault.hcl'}"]
        command += ["-dev", "-dev-root-token-id=root", f"-dev-listen-address=127.0.0.1:{port}"]
        self.start(stack, directory, command, port)
        self.server.wait_until_ready(lambda: call(port, "/v1/secret/config", X_Vault_Token="root").status == 200)
        self.root = hvac.Client(self.url, "root")
        self.root.sys.create_or_update_policy("app", 'path "secret/*" { capabilities = ["read", "list"] }')
        for token, text in CALLERS.items():
            self.root.auth.token.create(id=token, policies=["app"])
            hvac.Client(self.url, token).write_data("cubbyhole/own", data={"text": text})
        self.change()

    def change(self):
        super().change()
        self.root.secrets.kv.create_or_update_secret("app/database", {"revision": self.revision})

    def check(self, cache, phase):
        expected = [[{"revision": self.revision}, {"text": text}] for text in CALLERS.values()]
        assert in_new_process(programs.vault_secrets, cache.url(self), list(CALLERS)) == expected
        for stranger in ({}, {"X_Vault_Token": "other"}):
            response = call(cache.port(self), "/v1/secret/data/app/database", X_Vault_Request="true", **stranger)
            assert response.status in ((403,) if phase.is_up else (403, 502, 503))

    def check_listing(self, cache, phase):
        assert in_new_process(programs.vault_listing, cache.url(self), next(iter(CALLERS))) == ["database"]


class Consul(ServerApi):
    name = "consul"
    title = "py-consul, with check-and-set, against Consul"
    proxy = {"allow_writes": True}

    def __init__(self, stack, directory):
        port, server, serf = free_ports(3)
        ports = {"http": port, "server": server, "serf_lan": serf, "serf_wan": -1, "dns": -1, "grpc": -1}
        config = {"node_name": "test", "bind_addr": "127.0.0.1", "ports": ports, "disable_update_check": True}
        (directory / "consul.json").write_text(json.dumps(config))
        self.start(stack, directory, ["consul", "agent", "-dev", f"-config-file={directory / 'consul.json'}"], port)
        self.server.wait_until_ready(lambda: call(port, "/v1/kv/ready", "PUT").status == 200)
        self.counts = Counter()

    def check(self, cache, phase):
        if phase.is_up:
            attempts = in_new_process(programs.consul_increments, cache.url(self), self.url, cache.name)
            self.counts[cache.name] += len(attempts)
            # Only the rival's write may cost an attempt.
            assert attempts in ([1, 1, 1, 1, 1], [1, 1, 1, 2, 1]), attempts
        assert in_new_process(programs.consul_value, cache.url(self), cache.name) == self.counts[cache.name]


class Npm(ServerApi):
    name = "npm"
    title = "npm, against Verdaccio"
    # Verdaccio builds the URLs of tarballs from `Host`.
    upstream = {"headers": {"host": "PROXY"}}
    upstream_advice = "host:"
    dependencies = {"leaf": {}, "@scope/demo": {"leaf": "^1"}}

    def __init__(self, stack, directory):
        self.directory = directory
        [port] = free_ports(1)
        # Without uplinks and the audit middleware, it calls no other registry.
        config = {"storage": "storage", "listen": f"127.0.0.1:{port}", "uplinks": {}, "web": {"enable": False}}
        config["packages"] = {"**": {"access": "$all", "publish": "$all"}}
        (directory / "config.yaml").write_text(json.dumps(config))
        verdaccio = Path(os.environ["NODE_PACKAGES"], ".bin/verdaccio")
        self.start(stack, directory, [verdaccio, "--config", directory / "config.yaml"], port)
        self.server.wait_until_ready(lambda: call(port, "/-/ping").status == 200)
        for name, dependencies in self.dependencies.items():
            package = self.project(name=name, version="1.0.0", dependencies=dependencies, homepage="http://demo.test")
            (package / "index.js").write_text(f"// {name}")
            run("npm", "publish", "--registry", self.url, f"--//127.0.0.1:{port}/:_authToken=none", cwd=package)

    def project(self, **manifest):
        root = Path(tempfile.mkdtemp(dir=self.directory))
        (root / "package.json").write_text(json.dumps(manifest))
        return root

    def check(self, cache, phase):
        root = self.project()
        for command in (["install", "@scope/demo"], ["ci"]):
            run("npm", *command, "--registry", cache.url(self), cwd=root)
            for name in self.dependencies:
                assert (root / "node_modules" / name / "index.js").read_text() == f"// {name}"
        # `Accept` selects the abbreviated metadata, and `Vary` does not say so.
        abbreviated = call(cache.port(self), "/leaf", Accept="application/vnd.npm.install-v1+json")
        assert "homepage" not in json.loads(abbreviated.body)["versions"]["1.0.0"]
        assert run("npm", "view", "leaf", "homepage", "--registry", cache.url(self), cwd=root) == "http://demo.test\n"


class Git(ScriptedApi):
    """The scripted origin only runs `git http-backend`, which is a CGI program."""

    name = "git"
    title = "git, against git http-backend"
    proxy = {"post_reads": ["/*/git-upload-pack"]}

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.directory = directory
        self.origin.routes = dict.fromkeys(["/demo/info/refs", "/demo/git-upload-pack"], self.respond)
        run("git", "init", "demo", cwd=directory)
        self.changes = 0
        self.change()

    def change(self):
        self.changes += 1
        self.content = seeded_bytes(100_000, self.changes)
        (self.directory / "demo/data").write_bytes(self.content)
        git = ["git", "-C", self.directory / "demo", "-c", "user.name=Test", "-c", "user.email=test@example.com"]
        run(*git, "add", "data")
        run(*git, "commit", "--message", "Change the data")

    def respond(self, request):
        path, _, query = request.target.partition("?")
        variables = {f"HTTP_{name.upper().replace('-', '_')}": value for name, value in request.headers.items()}
        variables |= {"REQUEST_METHOD": request.method, "PATH_INFO": path, "QUERY_STRING": query}
        variables |= {"CONTENT_TYPE": request.headers.get("Content-Type", ""), "PATH": os.environ["PATH"]}
        variables |= {"GIT_PROJECT_ROOT": str(self.directory), "GIT_HTTP_EXPORT_ALL": "1"}
        output = subprocess.check_output(["git", "http-backend"], input=request.body, env=variables)
        head, _, body = output.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        return int(headers.pop("Status", "200")[:3]), headers, [body]

    def check(self, cache, phase):
        # Both versions of the protocol use the same URLs, and `Vary` does not list `Git-Protocol`.
        for git in (["git"], ["git", "-c", "protocol.version=0"]):
            clone = Path(tempfile.mkdtemp(dir=self.directory))
            run(*git, "clone", f"{cache.url(self)}/demo", clone)
            run(*git, "pull", cwd=clone)
            assert (clone / "data").read_bytes() == self.content
