"""Tests the reports of `make test`, and that it and `make test-all` together cover every Rust test program."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PASSED = "echo 'test result: ok. 3 passed; 0 failed; 1 ignored'"
FAILED = "echo 'test it ... FAILED'; echo 'test result: FAILED. 2 passed; 1 failed; 0 ignored'; exit 101"


@pytest.mark.parametrize(
    ("unit", "system", "totals"),
    [
        (PASSED, PASSED, "ok: 6 passed, 0 failed"),
        (FAILED, PASSED, "FAILED: 5 passed, 1 failed"),
        (PASSED, FAILED, "FAILED: 5 passed, 1 failed"),
        ("kill -ABRT $$", PASSED, "FAILED before all tests had run: 3 passed, 0 failed"),
    ],
)
def test_last_line_has_the_totals_and_the_next_target(tmp_path, unit, system, totals):
    for name in (".ci/test", ".ci/logged", ".ci/failures", "tests/core.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    cargo = tmp_path / ".ci/dev-cargo"
    cargo.write_text(f'#!/bin/sh\nulimit -c 0\ncase "$*" in *--no-run) ;; *--lib*) {unit} ;; *) {system} ;; esac\n')
    cargo.chmod(0o755)
    result = subprocess.run([tmp_path / ".ci/test"], capture_output=True, text=True)
    last = result.stdout.splitlines()[-1]
    assert last.startswith(totals) and "make test-all" in last
    assert (result.returncode == 0) == totals.startswith("ok")


def test_command_cannot_make_the_callers_output_non_blocking(tmp_path):
    # As Node.js does. With `2>&1`, the flag would apply to the descriptor that `tee` writes to.
    program = "import os; [os.set_blocking(number, False) for number in (0, 1, 2)]; os.write(2, b'done'); exit(3)"
    reader, writer = os.pipe()
    with open(reader, "rb") as output, open(writer, "wb") as shared:
        command = [ROOT / ".ci/logged", tmp_path / "log", sys.executable, "-c", program]
        assert subprocess.run(command, stdin=shared, stdout=shared, stderr=shared).returncode == 3
        assert os.get_blocking(writer)
        shared.close()
        assert output.read() == (tmp_path / "log").read_bytes() == b"done"


def test_every_rust_test_program_is_run():
    command = ["cargo", "metadata", "--no-deps", "--offline", "--format-version", "1"]
    packages = json.loads(subprocess.check_output(command, cwd=ROOT))["packages"]
    targets = [target for package in packages for target in package["targets"] if target["test"]]
    others = {target["name"] for target in targets if target["kind"] not in (["lib"], ["bin"])}
    assert others == set(re.findall(r"--test (\w+)", (ROOT / ".ci/test-all").read_text()))
    # Neither script builds the programs' own unit tests, so they must have none.
    for program in (target for target in targets if target["kind"] == ["bin"]):
        assert not re.search(r"\btest[])]|^mod ", Path(program["src_path"]).read_text(), re.MULTILINE), program["name"]
