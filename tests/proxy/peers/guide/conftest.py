"""Runs each test that is marked `isolated` in network and mount namespaces of its own, which have only loopback."""

import os
import subprocess
import sys

import pytest

INSIDE = "HOLDFAST_TEST_IS_ISOLATED"


def pytest_configure(config):
    config.addinivalue_line("markers", "isolated: needs root or user namespaces")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if INSIDE in os.environ or not pyfuncitem.get_closest_marker("isolated"):
        return None
    user = ["--map-root-user"] if os.geteuid() else []
    # With the PID namespace, the servers end with the test.
    command = ["unshare", *user, "--net", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child"]
    command += ["sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, "-B", "-m", "pytest", "-qs"]
    command += [f"--basetemp={pyfuncitem.funcargs['tmp_path'] / 'isolated'}", f"{pyfuncitem.path}::{pyfuncitem.name}"]
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    if subprocess.run(command, env=environment | {INSIDE: "1"}).returncode:
        pytest.fail("the test failed in its namespaces; see the captured output", pytrace=False)
    return True
