"""Tests .ci/cargo and .ci/copy on a small crate: what they compile and copy, with which flags, and the build's ID."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
MAIN = 'fn main() { println!("%s {}", env!("HOLDFAST_BUILD")) }\n'
INHERITED = {"HOLDFAST_BUILD", "CARGO_TARGET_DIR", "RUSTC_WRAPPER"}


def git(checkout, *arguments):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
    return subprocess.run(command, cwd=checkout, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture
def checkout(tmp_path):
    checkout = tmp_path / "first checkout"
    (checkout / "src").mkdir(parents=True)
    (checkout / ".ci").mkdir()
    for script in ("cargo", "copy", "rustc"):
        shutil.copy(ROOT / ".ci" / script, checkout / ".ci")
    (checkout / "Cargo.toml").write_text('[package]\nname = "sample"\nedition = "2024"\n[workspace]\n')
    (checkout / "src/main.rs").write_text(MAIN % "old")
    (checkout / ".gitignore").write_text("/target\n")
    subprocess.run(["cargo", "generate-lockfile", "--offline"], cwd=checkout, check=True)
    git(checkout, "init")
    git(checkout, "add", ".")
    git(checkout, "commit", "-m", "Start")
    return checkout


def run(checkout, command, target="../target", **variables):
    environment = {name: value for name, value in os.environ.items() if name not in INHERITED}
    environment |= variables | ({"CARGO_TARGET_DIR": target} if target else {})
    return subprocess.run(command.split(), cwd=checkout, env=environment, capture_output=True, text=True)


def cargo(checkout, arguments, **options):
    return run(checkout, f".ci/copy .ci/cargo {arguments}", **options)


def test_fresh_clone_recompiles_nothing(checkout):
    first = cargo(checkout, "run")
    assert "Compiling" in first.stderr
    assert first.stdout == f"old {git(checkout, 'rev-parse', '--short=8', 'HEAD')}\n"
    git(checkout, "clone", "--depth=1", checkout.as_uri(), "../clone")
    second = cargo(checkout.parent / "clone", "run")
    assert "Compiling" not in second.stderr
    assert second.stdout == first.stdout


def test_checkout_with_older_files_gets_its_own_build(checkout):
    git(checkout, "clone", ".", "../clone")
    (checkout / "src/main.rs").write_text(MAIN % "new")
    word, build = cargo(checkout, "run").stdout.split()
    assert word == "new" and ".dirty." in build
    assert cargo(checkout.parent / "clone", "run").stdout.startswith("old ")


@pytest.mark.parametrize("target", [None, "../.cache/holdfast-target"])
def test_checkouts_share_only_programs_without_the_copy(checkout, tmp_path, target):
    git(checkout, "clone", ".", "../clone")
    (checkout / "src/main.rs").write_text(MAIN % "new")
    homes = {name: os.environ.get(f"{name.upper()}_HOME", Path.home() / f".{name}") for name in ("cargo", "rustup")}
    variables = {"HOME": tmp_path, "CARGO_HOME": homes["cargo"], "RUSTUP_HOME": homes["rustup"]}
    program = tmp_path / ".cache/holdfast-target/debug/sample"
    for directory, word in [(checkout, "new"), (tmp_path / "clone", "old"), (checkout, "new")]:
        assert run(directory, ".ci/cargo build", target=target, HOLDFAST_BUILD="same", **variables).returncode == 0
        assert subprocess.check_output([program], text=True) == f"{word} same\n"


def test_deleted_file_fails_the_build(checkout):
    assert cargo(checkout, "build").returncode == 0
    (checkout / "src/main.rs").unlink()
    assert cargo(checkout, "build").returncode == 101


def test_nested_repository_is_left_out(checkout):
    git(checkout, "clone", ".", "nested")
    listed = run(checkout, ".ci/copy find . -name main.rs")
    assert listed.stdout == "./src/main.rs\n", listed.stderr


def test_tracked_file_may_become_a_directory(checkout):
    assert cargo(checkout, "build").returncode == 0
    (checkout / ".gitignore").unlink()
    (checkout / ".gitignore").mkdir()
    assert cargo(checkout, "run").stdout.startswith("old ")


def test_changes_reach_the_checkout_only_without_the_copy(checkout):
    assert cargo(checkout, "fmt").returncode == 0
    assert git(checkout, "status", "--porcelain") == ""
    assert run(checkout, ".ci/copy cat src/main.rs").stdout == MAIN % "old"
    assert run(checkout, ".ci/cargo fmt").returncode == 0
    assert (checkout / "src/main.rs").read_text().startswith("fn main() {\n")


@pytest.mark.parametrize("target", ["target", "not ignored/by git"])
@pytest.mark.parametrize("is_archive", [False, True])
def test_target_directory_may_be_inside_the_checkout(checkout, target, is_archive):
    build = "tree." if is_archive else git(checkout, "rev-parse", "--short=8", "HEAD") + "\n"
    if is_archive:
        shutil.rmtree(checkout / ".git")
    first, second = (cargo(checkout, "run", target=target) for _ in range(2))
    assert first.stdout.startswith(f"old {build}"), first.stderr
    assert "Compiling" not in second.stderr
    assert second.stdout == first.stdout


@pytest.mark.parametrize(("profile", "has_assertions"), [("release", "false"), ("dev", "true")])
def test_users_wrapper_compiles_tests_without_optimization(checkout, tmp_path, profile, has_assertions):
    wrapper = tmp_path / "wrapper"
    wrapper.write_text('#!/bin/sh\necho "$@" >>"$0.log"\nexec "$@"\n')
    wrapper.chmod(0o755)
    with (checkout / "src/main.rs").open("a") as source:
        source.write(f"#[test] fn assertions() {{ assert_eq!(cfg!(debug_assertions), {has_assertions}) }}\n")
    tested = run(checkout, f".ci/cargo test --profile {profile}", RUSTC_WRAPPER=wrapper)
    assert "1 passed" in tested.stdout, tested.stderr
    [arguments] = [line.split() for line in (tmp_path / "wrapper.log").read_text().splitlines() if " --test " in line]
    levels = ["opt-level=0", *(argument for argument in arguments if argument.startswith("opt-level="))]
    assert levels[-1] == "opt-level=0"
