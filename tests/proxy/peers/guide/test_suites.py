"""Other projects' suites have the same results through the guide's file. SOURCE_PACKAGES holds them, unmodified."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
from api import call
from guide_cluster import ALLOW_WRITES, GuideCluster
from harness.process import free_ports, spawn

SOURCES = Path(os.environ["SOURCE_PACKAGES"])
SERVE = "import sys, waitress; {}; waitress.serve(app, listen=sys.argv[1])"
KINTO = f"import plaster; app = plaster.get_loader('{SOURCES}/kinto-http/tests/config/kinto.ini').get_wsgi_app()"


class Suite(NamedTuple):
    """`app` is code that defines the origin. `passing` counts the tests that call it and pass directly."""

    package: str
    file: str
    fixture: str
    app: str
    passing: int
    differences: set


# This test expects the origin to get a header that is addressed to the proxy.
PROXY_AUTHORIZATION = "TestRequests::test_proxy_authorization_preserved_on_request"
SUITES = [
    Suite("requests", "tests/test_requests.py", "httpbin", "from httpbin import app", 110, {PROXY_AUTHORIZATION}),
    Suite("kinto-http", "tests/test_functional.py", "functional_setup", KINTO, 56, set()),
]


def start_origin(stack, directory, suite):
    [port] = free_ports(1)
    command = ["env", f"KINTO_ATTACHMENT_BASE_PATH={directory}", sys.executable, "-B", "-c", SERVE.format(suite.app)]
    server = stack.enter_context(spawn([*command, f"127.0.0.1:{port}"], directory / "origin.log"))
    server.wait_until_ready(lambda: call(port, "/").status < 500)
    return f"http://127.0.0.1:{port}"


def run_suite(directory, suite, url):
    """Returns each test's outcome, and the ports to which it connected."""
    results = directory / f"{urlsplit(url).port}.json"
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "PYTHONPATH": str(Path(__file__).parent)}
    environment |= {"SUITE_URL": url, "SUITE_FIXTURE": suite.fixture, "SUITE_RESULTS": str(results)}
    command = [sys.executable, "-B", "-m", "pytest", "-q", "--tb=short", f"--basetemp={directory / 'suite'}"]
    command += ["-p", "no:cacheprovider", "-p", "suite_plugin", suite.file]
    subprocess.run(command, cwd=SOURCES / suite.package, env=environment)
    return json.loads(results.read_text())


def callers(results, url):
    """Returns the outcomes of the tests that connected to a server."""
    return {name: result["outcome"] for name, result in results.items() if urlsplit(url).port in result["ports"]}


@pytest.mark.isolated
@pytest.mark.parametrize("suite", SUITES, ids=lambda suite: suite.package)
def test_results_equal_those_at_the_origin(stack, tmp_path, suite):
    origin = start_origin(stack, tmp_path, suite)
    direct = callers(run_suite(tmp_path, suite, origin), origin)
    assert "failed" not in direct.values()
    assert list(direct.values()).count("passed") == suite.passing

    cache = GuideCluster(stack, tmp_path, origin, [ALLOW_WRITES])
    proxied = run_suite(tmp_path, suite, cache.base_url)
    assert callers(proxied, cache.base_url) == direct | dict.fromkeys(suite.differences, "failed")
    assert not callers(proxied, origin), "these tests followed a link past the proxy"
    assert cache.count_requests() > suite.passing
