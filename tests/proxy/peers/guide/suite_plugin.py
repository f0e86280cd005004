"""A pytest plugin that points another project's suite at SUITE_URL, and writes each test's result to SUITE_RESULTS.

It keeps only the tests that use the fixture SUITE_FIXTURE, because the others never reach the server. It also drops
those that need a second server, with TLS.
"""

import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import kinto_http.constants
import pytest

# kinto-http's conftest.py imports this constant.
kinto_http.constants.SERVER_URL = f"{os.environ['SUITE_URL']}/v1"
results = {}
ports = set()


@pytest.fixture(scope="session")
def httpbin():
    """Replaces the fixture of pytest-httpbin, which requests' conftest.py wraps."""
    return SimpleNamespace(url=os.environ["SUITE_URL"])


def record_port(event, arguments):
    if event == "socket.connect":
        ports.add(arguments[1][1])


def pytest_collection_modifyitems(items):
    wanted = os.environ["SUITE_FIXTURE"]
    items[:] = [item for item in items if wanted in item.fixturenames and "httpbin_secure" not in item.fixturenames]


def pytest_sessionstart():
    sys.addaudithook(record_port)


def pytest_runtest_logreport(report):
    result = results.setdefault(report.nodeid.partition("::")[2], {"outcome": "passed"})
    if not report.passed:
        result["outcome"] = report.outcome
    if report.when == "teardown":
        result["ports"] = sorted(ports)
        ports.clear()


def pytest_sessionfinish():
    Path(os.environ["SUITE_RESULTS"]).write_text(json.dumps(results))
