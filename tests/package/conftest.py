"""Checks the prerequisites, finds the packages and boots machines."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from installation import ROOT, VERSION
from machines import PATH, Machine, boot, network

# The last release whose unit had a dynamic user and set the data directory.
EARLIER_COMMIT = "33c54c02"
PACKAGES = {
    "/lib/systemd/systemd": "systemd",
    "/usr/bin/python3": "python3",
    "dbus-daemon": "dbus",
    "dpkg-shlibdeps": "dpkg-dev",
    "ip": "iproute2",
    "openssl": "openssl",
    "readelf": "binutils",
}


def pytest_sessionstart() -> None:
    missing = [package for program, package in PACKAGES.items() if not shutil.which(program, path=PATH)]
    if "systemd" not in Path("/etc/nsswitch.conf").read_text():
        missing.append("libnss-systemd")
    if missing:
        pytest.exit(f"Run: apt-get install -y {' '.join(missing)}", returncode=1)
    if os.geteuid() != 0:
        pytest.exit("Booting systemd in namespaces needs root.", returncode=1)
    if Path("/etc/holdfast").exists():
        pytest.exit("The machines are copies of this one, which must not have /etc/holdfast.", returncode=1)


def only_file(directory: str | Path, pattern: str) -> Path:
    found = list(Path(directory).glob(pattern))
    assert len(found) == 1, f"expected one {pattern} in {directory}, found {len(found)}"
    return found[0]


@pytest.fixture(scope="session")
def deb() -> Path:
    return only_file(os.environ["HOLDFAST_DIST"], f"holdfast_{VERSION}_*.deb")


@pytest.fixture(scope="session")
def tarball() -> Path:
    return only_file(os.environ["HOLDFAST_DIST"], f"holdfast-{VERSION}-linux-*.tar.gz")


@pytest.fixture(scope="session")
def earlier_dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Packs the previous release's binaries with its own script, unit and configuration."""
    binaries = Path(os.environ["HOLDFAST_EARLIER"])
    assert (binaries / "holdfastd").exists(), f"{binaries} has no holdfastd; `make suite NAME=package` builds it"
    source = tmp_path_factory.mktemp("earlier")
    paths = [".ci", "deploy", "docs", "LICENSE", "README.md"]
    archive = subprocess.run(["git", "archive", EARLIER_COMMIT, *paths], cwd=ROOT, stdout=subprocess.PIPE)
    assert archive.returncode == 0, "this test needs the project's history: git fetch --unshallow"
    subprocess.run(["tar", "-xC", source], input=archive.stdout, check=True)
    subprocess.run([source / ".ci/dist", binaries, source / "dist"], check=True)
    return source / "dist"


@pytest.fixture(scope="session")
def earlier_deb(earlier_dist: Path) -> Path:
    return only_file(earlier_dist, "holdfast_0.1.0*.deb")


@pytest.fixture(scope="session")
def earlier_tarball(earlier_dist: Path) -> Path:
    return only_file(earlier_dist, "holdfast-0.1.0*.tar.gz")


@pytest.fixture
def new_machine() -> Iterator[Callable[[], Machine]]:
    numbers = itertools.count()
    with network() as pid, contextlib.ExitStack() as machines:
        yield lambda: machines.enter_context(boot(pid, next(numbers)))


@pytest.fixture
def machine(new_machine: Callable[[], Machine]) -> Machine:
    return new_machine()
