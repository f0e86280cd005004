"""Tests .ci/cargo on a small crate: what it recompiles, which files it copies, and the build's ID."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
MAIN = 'fn main() { println!("%s {}", env!("HOLDFAST_BUILD")) }\n'


def git(checkout, *arguments):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
    return subprocess.run(command, cwd=checkout, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture
def checkout(tmp_path):
    checkout = tmp_path / "first checkout"
    (checkout / "src").mkdir(parents=True)
    (checkout / ".ci").mkdir()
    shutil.copy(ROOT / ".ci/cargo", checkout / ".ci")
    (checkout / "Cargo.toml").write_text('[package]\nname = "sample"\nedition = "2024"\n[workspace]\n')
    (checkout / "src/main.rs").write_text(MAIN % "old")
    (checkout / ".gitignore").write_text("/target\n")
    subprocess.run(["cargo", "generate-lockfile", "--offline"], cwd=checkout, check=True)
    git(checkout, "init")
    git(checkout, "add", ".")
    git(checkout, "commit", "-m", "Start")
    return checkout


def cargo(checkout, *arguments, target="../target", **variables):
    environment = {name: value for name, value in os.environ.items() if name != "HOLDFAST_BUILD"}
    environment |= {"CARGO_TARGET_DIR": target, "HOLDFAST_ROCKSDB": "none", **variables}
    return subprocess.run([checkout / ".ci/cargo", *arguments], env=environment, capture_output=True, text=True)


def test_fresh_clone_recompiles_nothing(checkout):
    first = cargo(checkout, "run")
    assert "Compiling" in first.stderr
    assert first.stdout == f"old {git(checkout, 'rev-parse', '--short=8', 'HEAD')}\n"
    git(checkout, "clone", ".", "../clone")
    second = cargo(checkout.parent / "clone", "run")
    assert "Compiling" not in second.stderr
    assert second.stdout == first.stdout


def test_checkout_with_older_files_gets_its_own_build(checkout):
    git(checkout, "clone", ".", "../clone")
    (checkout / "src/main.rs").write_text(MAIN % "new")
    word, build = cargo(checkout, "run").stdout.split()
    assert word == "new" and ".dirty." in build
    assert cargo(checkout.parent / "clone", "run").stdout.startswith("old ")


def test_deleted_file_fails_the_build(checkout):
    assert cargo(checkout, "build").returncode == 0
    (checkout / "src/main.rs").unlink()
    assert cargo(checkout, "build").returncode == 101


def test_nested_repository_is_left_out(checkout):
    git(checkout, "clone", ".", "nested")
    ran = cargo(checkout, "run")
    assert ran.stdout == f"old {git(checkout, 'rev-parse', '--short=8', 'HEAD')}\n", ran.stderr


def test_tracked_file_may_become_a_directory(checkout):
    (checkout / ".gitignore").unlink()
    (checkout / ".gitignore").mkdir()
    assert cargo(checkout, "run").stdout.startswith("old ")


def test_changed_files_are_copied_back_only_on_request(checkout):
    assert cargo(checkout, "fmt").returncode == 0
    assert git(checkout, "status", "--porcelain") == ""
    assert cargo(checkout, "fmt", HOLDFAST_WRITES="1").returncode == 0
    assert (checkout / "src/main.rs").read_text().startswith("fn main() {\n")


@pytest.mark.parametrize("target", ["target", "not ignored/by git"])
def test_source_archive_builds_with_the_target_directory_inside(checkout, target):
    shutil.rmtree(checkout / ".git")
    first, second = (cargo(checkout, "run", target=target) for _ in range(2))
    assert first.stdout.startswith("old tree."), first.stderr
    assert "Compiling" not in second.stderr
    assert second.stdout == first.stdout
