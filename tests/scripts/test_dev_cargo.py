"""Tests .ci/dev-cargo on a small crate, with a stand-in for the conda client and for its library."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CLIENTS = ("micromamba", "mamba", "conda")
INHERITED = {"CARGO_TARGET_DIR", "RUSTC_WRAPPER", "ROCKSDB_LIB_DIR", "ROCKSDB_COMPILE", "MAMBA_EXE", "CONDA_EXE"}
BUILD_SCRIPT = """
fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Ok(directory) = std::env::var("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-search=native={directory}");
        println!("cargo::rustc-link-lib=rocksdb");
        println!("cargo::rustc-cfg=prebuilt");
    }
}
"""
MAIN = """
#![allow(unexpected_cfgs)]
#[cfg(prebuilt)]
unsafe extern "C" { safe fn rocksdb_answer() -> i32; }
#[cfg(prebuilt)]
fn main() { print!("prebuilt {}", rocksdb_answer()) }
#[cfg(not(prebuilt))]
fn main() { print!("compiled") }
"""
HEADER = """
typedef void rocksdb_t, rocksdb_options_t;
enum { rocksdb_lz4_compression };
void *rocksdb_options_create(void);
void rocksdb_options_set_create_if_missing(void *options, int value);
void rocksdb_options_set_compression(void *options, int value);
void *rocksdb_open(void *options, const char *path, char **error);
void rocksdb_close(void *database);
"""
LIBRARY = r"""
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>
void *rocksdb_options_create(void) { return 0; }
void rocksdb_options_set_create_if_missing(void *options, int value) {}
void rocksdb_options_set_compression(void *options, int value) {}
void rocksdb_close(void *database) {}
void *rocksdb_open(void *options, const char *path, char **error) {
    if (mkdir(path, 0700) || chdir(path)) *error = "no directory";
    fputs("  rocksdb_version=11.8.1\n", fopen("OPTIONS-1", "w"));
    return 0;
}
int rocksdb_answer(void) { return 42; }
"""
CLIENT = """#!/bin/sh
echo "$@" >>"{home}/calls"
prefix=$5
mkdir -p "$prefix/include/rocksdb" "$prefix/lib"
cp "{home}/c.h" "$prefix/include/rocksdb"
cc -shared -fPIC "{home}/library.c" -o "$prefix/lib/librocksdb.so"
{ending}
"""


class Machine:
    def __init__(self, home):
        self.home, self.checkout, self.bin = home, home / "a checkout", home / "bin"
        for directory in (".ci", "src", "librocksdb-sys/src"):
            (self.checkout / directory).mkdir(parents=True)
        for script in ("cargo", "dev-cargo", "rustc", "rocksdb-probe.c"):
            shutil.copy(ROOT / ".ci" / script, self.checkout / ".ci")
        files = {
            "Cargo.toml": '[package]\nname = "sample"\nedition = "2024"\n[workspace]\n'
            '[dependencies]\nlibrocksdb-sys.path = "librocksdb-sys"\n',
            "librocksdb-sys/Cargo.toml": '[package]\nname = "librocksdb-sys"\nversion = "0.19.0+11.8.1"\n',
            "librocksdb-sys/src/lib.rs": "",
            "build.rs": BUILD_SCRIPT,
            "src/main.rs": MAIN,
        }
        for name, text in files.items():
            (self.checkout / name).write_text(text)
        subprocess.run(["cargo", "generate-lockfile", "--offline"], cwd=self.checkout, check=True)
        self.bin.mkdir()
        self.path = os.pathsep.join([str(self.bin), *map(self.without_clients, os.get_exec_path())])

    def without_clients(self, directory):
        if not any((Path(directory) / client).exists() for client in CLIENTS):
            return directory
        copy = self.home / directory.replace("/", "-")
        if not copy.exists():
            copy.mkdir()
            for program in Path(directory).iterdir():
                if program.name not in CLIENTS:
                    (copy / program.name).symlink_to(program)
        return str(copy)

    def install_client(self, name="micromamba", library=LIBRARY, ending=""):
        (self.home / "c.h").write_text(HEADER)
        (self.home / "library.c").write_text(library)
        (self.bin / name).write_text(CLIENT.format(home=self.home, ending=ending))
        (self.bin / name).chmod(0o755)

    def run(self, command):
        environment = {name: value for name, value in os.environ.items() if name not in INHERITED}
        environment |= {"PATH": self.path, "CARGO_TARGET_DIR": str(self.home / "a target"), "HOLDFAST_BUILD": "test"}
        return subprocess.run(command.split(), cwd=self.checkout, env=environment, capture_output=True, text=True)

    def build_and_start(self, command=".ci/dev-cargo build", directory="debug"):
        self.built = self.run(command)
        assert self.built.returncode == 0, self.built.stderr
        return subprocess.check_output([self.home / "a target" / directory / "sample"], env={}, text=True)

    def calls(self):
        return (self.home / "calls").read_text().splitlines()


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_without_a_client_rocksdb_is_compiled(machine):
    assert machine.build_and_start() == "compiled"
    assert "conda" not in machine.built.stderr.replace(str(machine.home), "")


@pytest.mark.parametrize("client", CLIENTS)
def test_library_is_installed_once_and_found_at_run_time(machine, client):
    machine.install_client(client)
    assert machine.build_and_start() == "prebuilt 42"
    assert machine.build_and_start() == "prebuilt 42"
    assert "Compiling" not in machine.built.stderr
    [call] = machine.calls()
    assert "--override-channels --channel conda-forge rocksdb=11.8.1=" in call


def test_other_builds_never_link_the_library(machine):
    machine.install_client()
    assert machine.build_and_start() == "prebuilt 42"
    assert machine.build_and_start(".ci/cargo build --release", "release") == "compiled"


@pytest.mark.parametrize(
    "fault",
    [
        {"ending": "exit 1"},
        {"ending": 'rm -r "$prefix"'},
        {"ending": 'echo garbage >"$prefix/lib/librocksdb.so"'},
        {"library": LIBRARY.replace("11.8.1", "11.8.0")},
        {"library": LIBRARY.replace("mkdir(path, 0700)", "1")},
        {"library": LIBRARY.replace("rocksdb_answer", "other_function")},
    ],
    ids=["failed installation", "nothing installed", "damaged", "other version", "cannot open", "missing symbol"],
)
def test_any_failure_falls_back_for_good(machine, fault):
    machine.install_client(**fault)
    assert machine.build_and_start() == "compiled"
    assert "so RocksDB is compiled" in machine.built.stderr
    assert machine.build_and_start() == "compiled"
    assert "Compiling" not in machine.built.stderr
    assert len(machine.calls()) == 1


def test_compile_error_is_not_blamed_on_the_library(machine):
    machine.install_client()
    (machine.checkout / "src/main.rs").write_text("fn main() { mistake }")
    failed = machine.run(".ci/dev-cargo build")
    assert failed.returncode == 101 and failed.stderr.count("cannot find value `mistake`") == 1
    (machine.checkout / "src/main.rs").write_text(MAIN)
    assert machine.build_and_start() == "prebuilt 42"
