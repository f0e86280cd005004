"""Tests that .ci/run calls `make test` as a new user does, in a checkout whose make targets only record their calls."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
MAKEFILE = """
.SUFFIXES:
.PHONY: test test-all
test-all: test
test test-all clippy lint-quick:
\t@echo $@ >>~/calls; env >~/$@.env; mkdir -p target; [ ! -f $@.sh ] || sh $@.sh
"""
SET_BY_SHELL = ("PWD=", "OLDPWD=", "SHLVL=", "_=")


@pytest.fixture
def checkout(tmp_path):
    checkout = tmp_path / "checkout"
    (checkout / ".ci").mkdir(parents=True)
    for script in ("run", "copy", "phase"):
        shutil.copy(ROOT / ".ci" / script, checkout / ".ci")
    shutil.copy(ROOT / ".gitignore", checkout)
    (checkout / "Makefile").write_text(MAKEFILE)
    (checkout / "test-all.sh").write_text(": >target/left-out")
    commit = "git init && git add . && git -c user.name=test -c user.email=test@example.com commit -m Start"
    assert run(checkout, commit).returncode == 0
    return checkout


def run(checkout, command):
    environment = {"HOME": checkout.parent, "PATH": os.environ["PATH"]}
    return subprocess.run(command, shell=True, cwd=checkout, env=environment, capture_output=True, text=True)


def test_make_test_runs_first_and_once(checkout, tmp_path):
    assert run(checkout, ".ci/run").returncode == 0
    first, *others = (tmp_path / "calls").read_text().split()
    assert first == "test"
    assert sorted(others) == ["clippy", "lint-quick", "test-all"]


def test_make_test_gets_only_the_callers_variables(checkout, tmp_path):
    def variables(command):
        assert run(checkout, command).returncode == 0
        return {line for line in (tmp_path / "test.env").read_text().splitlines() if not line.startswith(SET_BY_SHELL)}

    assert variables(".ci/run") == variables("make test")


@pytest.mark.parametrize("target", ["test", "clippy", "lint-quick", "test-all"])
def test_failed_target_fails_the_run(checkout, target):
    (checkout / f"{target}.sh").write_text(": >target/left-out; exit 1")
    result = run(checkout, ".ci/run")
    assert result.returncode != 0
    assert f"{target}] Error 1" in result.stdout + result.stderr


@pytest.mark.parametrize(("suite", "status"), [("Go client", 1), ("Rust tests that need root (2)", 0)])
def test_only_tests_that_need_root_may_be_left_out(checkout, suite, status):
    (checkout / "test-all.sh").write_text(f"echo '  {suite}: remedy' >target/left-out")
    assert run(checkout, ".ci/run").returncode == status


def test_copy_keeps_its_build_but_no_other_file(checkout):
    assert run(checkout, ".ci/copy mkdir -p target/make holdfast-data").returncode == 0
    assert run(checkout, ".ci/copy ls -d target/make holdfast-data").stdout == "target/make\n"
