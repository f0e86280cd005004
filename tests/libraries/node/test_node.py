"""Runs the suites of the Node.js libraries. NODE_PATH names the directory of their packages."""

from pathlib import Path

import pytest


@pytest.mark.parametrize("library", ["ioredis", "node-redis", "keyv", "connect-redis"])
def test_library(run_suite, library):
    suite = Path(__file__).with_name(f"{library}.test.cjs")
    run_suite(["node", "--test-reporter=tap", suite], passed=r"# pass [1-9]")
