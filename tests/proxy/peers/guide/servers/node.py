"""The servers for Node.js. Each has a script, which holds the server and the programs that use its stock client."""

import hashlib
import json
import os
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import rsa
from guide_cluster import HOST
from harness.seed import seeded_bytes
from jwt.algorithms import RSAAlgorithm
from programs import run

from .base import RealServer


class NodeServer(RealServer):
    def script(self, program, *arguments):
        variables = [f"NODE_PATH={os.environ['NODE_PACKAGES']}"]
        if authority := os.environ.get("NODE_EXTRA_CA_CERTS"):
            variables.append(f"NODE_EXTRA_CA_CERTS={authority}")
        return ["env", *variables, "node", Path(__file__).with_name(f"{self.name}.cjs"), program, *map(str, arguments)]

    def command(self):
        return self.script("serve", self.port, self.directory, self.public_url)

    def run_client(self, program, *arguments):
        return json.loads(run(*self.script(program, *arguments)))


class Oidc(NodeServer):
    """oidc-provider, with openid-client and jose."""

    name = "oidc"
    outage_settings = [HOST]
    expected = {
        "discovery by the issuer": "ok",
        "token": "app",
        "new and old token after a key rotation": ["app", "ERR_JWKS_NO_MATCHING_KEY"],
    }
    # The document names the origin as its issuer, and the client compares that with the URL that it was given.
    differences = {"discovery by the issuer": "OAUTH_JSON_ATTRIBUTE_COMPARISON_FAILED"}
    stored = ["app"]

    def launch(self):
        """Each start replaces the signing key."""
        key = RSAAlgorithm.to_jwk(rsa.generate_private_key(65537, 2048), as_dict=True)
        del key["key_ops"]
        (self.directory / "jwks.json").write_text(json.dumps({"keys": [key]}))
        super().launch()

    def exercise(self, url):
        old = self.run_client("token", url)
        [subject] = self.run_client("verify", url, f"{url}/jwks", old)
        self.stop()
        self.launch()
        rotated = self.run_client("verify", url, f"{url}/jwks", self.run_client("token", url), old)
        return {
            "discovery by the issuer": self.run_client("discover", url),
            "token": subject,
            "new and old token after a key rotation": rotated,
        }

    def populate(self, url):
        self.token = self.run_client("token", url)

    def read(self, url):
        return self.run_client("verify", url, "", self.token)


class Tus(NodeServer):
    """@tus/server, with tus-js-client."""

    name = "tus"
    # The last part is larger than a body that the proxy would buffer.
    large, small = seeded_bytes(14 << 20), seeded_bytes(100_000)
    expected = {
        "upload is below the base URL": True,
        "offsets of the resumed parts": [1 << 20, 2 << 20],
        "download": hashlib.sha256(large).hexdigest(),
        "resuming after termination": 404,
    }
    stored = hashlib.sha256(small).hexdigest()

    def file(self, content):
        path = self.directory / "source"
        path.write_bytes(content)
        return path

    def exercise(self, url):
        return self.run_client("exercise", url, self.file(self.large))

    def populate(self, url):
        self.path = self.run_client("upload", url, self.file(self.small)).removeprefix(url)

    def read(self, url):
        return self.run_client("download", url + self.path)


class SocketIo(NodeServer):
    """Socket.IO, with its client. A session needs the origin, so only the client's script can be read in an outage."""

    name = "socket_io"
    ready_path = "/socket.io/socket.io.js"
    expected = {
        "polling": {"echoes": [0, 1, 2], "binary": "00ff", "pushed": "late", "transport": "polling", "sessions": 1},
        "default": {"echoes": [0, 1, 2], "binary": "00ff", "pushed": "late", "transport": "websocket", "sessions": 1},
    }
    # The proxy has no WebSockets, so the upgrade fails and the client keeps polling.
    differences = {"default": expected["polling"]}
    stored = "Socket.IO v4.8.4"

    def exercise(self, url):
        return self.run_client("exercise", url)

    def read(self, url):
        return self.run_client("script", url)
