"""Runs the suites of the Ruby, PHP and Go libraries, which come from Debian's packages."""

from pathlib import Path

import pytest

HERE = Path(__file__).parent


def test_rails(run_suite):
    run_suite(["ruby", HERE / "rails_test.rb"], passed=r"(?m)^[1-9]\d* runs")


@pytest.mark.parametrize("suite", ["Symfony", "Laravel", "Session"])
def test_php(run_suite, suite):
    command = ["phpunit", "--do-not-cache-result", "--bootstrap", HERE / "php/bootstrap.php"]
    run_suite([*command, HERE / f"php/{suite}Test.php"], passed=r"OK \([1-9]")


def test_go_redis(run_suite):
    command = ["go", "test", "-v", "-count=1", "-vet=off", HERE / "redis_test.go"]
    run_suite(command, passed="--- PASS", GO111MODULE="off", GOPATH="/usr/share/gocode", CGO_ENABLED="0")
