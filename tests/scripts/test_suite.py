"""Tests `make suite`, in a checkout with two more suites that only record their calls."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SUITES = {script.name for script in (ROOT / ".ci/suites").iterdir() if not script.suffix}


@pytest.fixture
def checkout(tmp_path):
    shutil.copy(ROOT / "Makefile", tmp_path)
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    write_script(tmp_path / ".ci/suites/passing", "printf '%s\\n' passing \"$@\" >>calls")
    write_script(tmp_path / ".ci/suites/failing", "echo failing >>calls; exit 1")
    return tmp_path


def write_script(path, body):
    path.write_text(f"#!/bin/sh\n# Record the call\n{body}\n")
    path.chmod(0o755)


def make(checkout, *arguments):
    environment = {"HOME": checkout, "PATH": os.environ["PATH"]}
    return subprocess.run(["make", *arguments], cwd=checkout, env=environment, capture_output=True, text=True)


def calls(checkout):
    return (checkout / "calls").read_text().splitlines()


def test_without_a_name_lists_each_suite_with_its_description(checkout):
    result = make(checkout, "suite")
    listed = dict(re.findall(r"(?m)^  (\S+) +([A-Z].*)", result.stdout))
    assert result.returncode == 0
    assert set(listed) == SUITES | {"passing", "failing"}
    assert listed["passing"] == "Record the call"


@pytest.mark.parametrize("name", ["proxi", "prelude.sh", "../phase"])
def test_unknown_name_lists_the_suites_and_runs_none(checkout, name):
    result = make(checkout, "suite", f"NAME=passing {name}")
    assert result.returncode != 0
    assert f"There is no suite '{name}'." in result.stderr and "\n  proxy " in result.stderr
    assert not (checkout / "calls").exists()


def test_quoted_arguments_reach_the_suite(checkout):
    assert make(checkout, "suite", "NAME=passing", "ARGS=-k 'not tls'").returncode == 0
    assert calls(checkout) == ["passing", "-k", "not tls"]


def test_failed_suite_fails_the_target_after_the_others_ran(checkout):
    assert make(checkout, "suite", "NAME=failing").returncode != 0
    result = make(checkout, "suite", "NAME=failing passing")
    assert result.returncode != 0 and "These suites failed: failing." in result.stderr
    assert calls(checkout) == ["failing", "failing", "passing"]


@pytest.mark.parametrize("target", ["bench", "test-image", "test-proxy", "test-upgrade"])
def test_short_name_runs_its_suite(checkout, target):
    suite = target.removeprefix("test-")
    assert suite in SUITES
    shutil.copy(checkout / ".ci/suites/passing", checkout / ".ci/suites" / suite)
    assert make(checkout, target, "ARGS=--help").returncode == 0
    assert calls(checkout) == ["passing", "--help"]


def test_suites_reuse_the_build_of_make_run(checkout):
    write_script(checkout / ".ci/cargo", 'echo "$*" >>calls')
    write_script(checkout / ".ci/prepare", "")
    # This fails after its build, because there is no server to start.
    make(checkout, "run")
    subprocess.run(["bash", "-c", "source .ci/suites/prelude.sh && build_binaries"], cwd=checkout, check=True)
    of_make, of_suite = calls(checkout)
    assert of_suite == of_make


def test_suites_are_executable():
    assert [suite for suite in SUITES if not os.access(ROOT / ".ci/suites" / suite, os.X_OK)] == []


def test_manual_and_workflows_name_only_existing_suites():
    files = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob(".github/workflows/*")]
    values = re.findall(r'make suite NAME=("[^"]+"|[\w-]+)', "".join(file.read_text() for file in files))
    named = {name for value in values for name in value.strip('"').split()}
    assert {"proxy", "django"} <= named <= SUITES
