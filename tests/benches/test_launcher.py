"""Checks that the benchmarks refuse a busy machine, and what they publish.

HOLDFAST_BIN names the directory that holds `holdfast` and `holdfastd`.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from compare.__main__ import parse_options
from harness import launcher
from harness.machine import CpuTimes, check_undisturbed
from harness.report import BenchmarkError, Report

START = CpuTimes(total=0, user=0, kernel=0, stolen=0, own=0)


@pytest.fixture
def build():
    assert os.environ.get("HOLDFAST_BIN"), "set HOLDFAST_BIN to the directory that holds holdfast and holdfastd"
    return Path(os.environ["HOLDFAST_BIN"]).resolve()


@pytest.fixture
def busy_core():
    """Confines the test to one core, on which another process spins."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as spinner:
        yield
        spinner.kill()
    os.sched_setaffinity(0, cores)


@pytest.mark.parametrize("benchmark", ["compare", "capacity"])
def test_busy_machine_is_refused(benchmark, build, busy_core, tmp_path):
    options = {
        "compare": ["--build", build, "--page", tmp_path / "results.md"],
        "capacity": ["--holdfastd", build / "holdfastd", "--workloads", "write"],
    }
    command = [sys.executable, "-B", "-m", benchmark, "--directory", tmp_path, *options[benchmark]]
    result = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True, timeout=30)
    assert result.returncode == 1
    assert "the machine is busy" in result.stderr and "--allow-busy" in result.stderr
    assert result.stdout == ""
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("allow_busy", "errors"), [(False, ["part: the machine is busy"]), (True, [])])
def test_load_during_a_part_is_an_error_unless_allowed(allow_busy, errors, busy_core, monkeypatch):
    # pytest keeps its own signal handlers.
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    report = Report()
    launcher.run({"part": lambda: time.sleep(0.5)}, report, argparse.Namespace(allow_busy=allow_busy))
    assert [error.rpartition(":")[0] for error in report.errors] == errors


def test_own_work_is_not_other_load():
    assert check_undisturbed(START, CpuTimes(total=1000, user=600, kernel=380, stolen=20, own=600)) == 0.02


def test_stolen_time_is_other_load():
    with pytest.raises(BenchmarkError, match="the host stole 20%"):
        check_undisturbed(START, CpuTimes(total=1000, user=600, kernel=200, stolen=200, own=600))


def test_only_a_full_run_on_an_idle_machine_has_a_page(build, tmp_path):
    page = tmp_path / "results.md"
    full = ["--build", str(build), "--page", str(page)]
    assert parse_options(full)[0].page == page
    for extra in (["--allow-busy"], ["--parts", "idle"], ["--quick", "--baseline", str(build)]):
        assert parse_options(full + extra)[0].page is None
    assert parse_options([*full, "--parts", "idle", "--publish"])[0].page == page
    for narrowing in (["--loads", "get1"], ["--languages", "go"], ["--callers", "1"], ["--tls", "on"]):
        assert parse_options(full + narrowing)[0].page is None
        with pytest.raises(SystemExit):
            parse_options([*full, *narrowing, "--publish"])
