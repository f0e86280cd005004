"""What the tests need from a real server."""

import tempfile
from pathlib import Path

from api import call
from harness.process import free_ports
from real_apis import ServerApi


class RealServer(ServerApi):
    """A server with its own data, which outlasts `stop`.

    `exercise(url)` writes and reads with the stock client, and returns what it saw, which is `expected` at the origin.
    `read(url)` only reads what `populate(url)` has written, and returns `stored`.
    """

    # The results of `exercise` that differ through the proxy. docs/dev/proxy-tests.md publishes them.
    differences = {}
    # What `read` needs in an outage, in the order in which `holdfast check` names it.
    outage_settings = ()
    ready_path = "/"

    def __init__(self, stack, directory, public_url=None):
        """`public_url` is the URL of a load balancer in front of the server."""
        self.stack = stack
        self.directory = Path(tempfile.mkdtemp(prefix=self.name, dir=directory))
        [self.port] = free_ports(1)
        self.public_url = public_url or f"http://127.0.0.1:{self.port}"
        self.launch()

    def launch(self):
        self.start(self.stack, self.directory, self.command(), self.port)
        self.server.wait_until_ready(lambda: call(self.port, self.ready_path).status < 500)

    def populate(self, url):
        pass
