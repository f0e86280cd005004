"""Tests the version and the parts of a release that need no compiler."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
# `make tools` installs helm and the wheel builder into the same environment as pytest.
TOOLS = Path(sys.executable).parent
VERSION = subprocess.check_output([ROOT / ".ci/version"], text=True).strip()
LICENSE = (ROOT / "LICENSE").read_bytes()
CRATES = ["holdfast-proto", "holdfast-postgres", "holdfast-client"]
RELATIVE_LINK = re.compile(r"\]\((?!https://|#)")


def run(target, command, **variables):
    """Runs a script of .ci as it would run outside a workflow, with stand-ins from the target's `bin` first."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("GITHUB_", "PUBLISH_"))}
    environment |= {"CARGO_TARGET_DIR": str(target), "CARGO_NET_OFFLINE": "true", **variables}
    environment["PATH"] = f"{target}/bin:{TOOLS}:{os.environ['PATH']}"
    return subprocess.run([ROOT / ".ci" / command[0], *command[1:]], env=environment, capture_output=True, text=True)


def release(target, step, **variables):
    return run(target, ["release", step], **variables)


def stand_in(target, program, script):
    (target / "bin").mkdir(exist_ok=True)
    (target / "bin" / program).write_text(f"#!/bin/sh\n{script}\n")
    (target / "bin" / program).chmod(0o755)


def contents(archive):
    """Returns the files below the archive's only directory."""
    with tarfile.open(archive) as files:
        return {file.name.partition("/")[2]: files.extractfile(file).read() for file in files if file.isfile()}


def test_wheel_builds_from_the_sdist(tmp_path):
    built = release(tmp_path, "python", GITHUB_REPOSITORY="Owner/fork", PUBLISH_PYPI="true")
    assert built.returncode == 0, built.stderr
    sdist = contents(tmp_path / f"dist/holdfast_client-{VERSION}.tar.gz")
    assert {name.split("/")[0] for name in sdist} == {"LICENSE", "PKG-INFO", "README.md", "pyproject.toml", "src"}
    with zipfile.ZipFile(tmp_path / f"dist/holdfast_client-{VERSION}-py3-none-any.whl") as wheel:
        assert "holdfast/v1/cache_pb2.py" in wheel.namelist()
        assert wheel.read(f"holdfast_client-{VERSION}.dist-info/licenses/LICENSE") == LICENSE
        metadata = wheel.read(f"holdfast_client-{VERSION}.dist-info/METADATA").decode()
    assert "Project-URL: Repository, https://github.com/Owner/fork\n" in metadata
    assert re.findall("pip install .*", metadata) == ["pip install holdfast-client"]
    assert not RELATIVE_LINK.search(metadata)


def test_crates_hold_only_their_own_files(tmp_path):
    packed = release(tmp_path, "crates", GITHUB_REPOSITORY="Owner/fork")
    assert packed.returncode == 0, packed.stderr
    every_crate = {"Cargo.lock", "Cargo.toml", "Cargo.toml.orig", "LICENSE", "README.md", "src"}
    for crate, own in zip(CRATES, [{"build.rs", "buf.yaml", "holdfast"}, set(), {"build.rs", "examples"}], strict=True):
        files = contents(tmp_path / f"dist/{crate}-{VERSION}.crate")
        assert {name.split("/")[0] for name in files} == every_crate | own
        assert files["LICENSE"] == LICENSE
        assert b'repository = "https://github.com/Owner/fork"' in files["Cargo.toml"]
        assert not RELATIVE_LINK.search(files["README.md"].decode())
    # Nothing enabled crates.io, so the README must not install from there.
    assert f"holdfast-client --git https://github.com/Owner/fork --tag v{VERSION}\n" in files["README.md"].decode()


def test_server_crates_cannot_be_published():
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version", "1"], cwd=ROOT)
    assert {crate["name"] for crate in json.loads(metadata)["packages"] if crate["publish"] != []} == set(CRATES)


def test_repeated_run_publishes_only_missing_crates(tmp_path):
    assert release(tmp_path, "crates").returncode == 0
    registry = tmp_path / "registry"
    registry.mkdir()
    subprocess.run(["tar", "-xf", tmp_path / f"dist/holdfast-proto-{VERSION}.crate", "-C", registry], check=True)
    script = f"""case $1 in
        package) exec {shutil.which("cargo")} "$@" ;;
        info) cache=$CARGO_HOME/registry/src/index; mkdir -p $cache && cp -r {registry}/$(echo $2 | tr @ -) $cache ;;
        publish) echo "published $3" ;;
    esac"""
    stand_in(tmp_path, "cargo", script)
    assert re.findall("published (.*)", release(tmp_path, "push-crates").stdout) == CRATES[1:]

    (registry / f"holdfast-proto-{VERSION}/build.rs").write_text("// another owner's crate")
    refused = release(tmp_path, "push-crates")
    assert "with other content" in refused.stderr
    assert refused.returncode == 2 and "published" not in refused.stdout


@pytest.mark.parametrize(
    ("view", "status", "publishes"),
    [
        ("exit 1", 0, True),
        ("true", 0, True),
        (f"echo {hashlib.sha1(b'ours').hexdigest()}", 0, False),
        ("echo 0f", 2, False),
    ],
)
def test_npm_package_is_published_once(tmp_path, view, status, publishes):
    (tmp_path / "dist").mkdir()
    (tmp_path / f"dist/holdfast-client-{VERSION}.tgz").write_text("ours")
    stand_in(tmp_path, "npm", f"case $1 in view) {view} ;; publish) echo published ;; esac")
    pushed = release(tmp_path, "push-npm")
    assert (pushed.returncode, "published" in pushed.stdout) == (status, publishes), pushed.stderr


def test_go_archive_has_its_licence_and_no_relative_link(tmp_path):
    assert run(tmp_path, ["client-go", "pack"]).returncode == 0
    files = contents(tmp_path / f"dist/holdfast-go-{VERSION}.tar.gz")
    assert files["LICENSE"] == LICENSE
    # A call of a generic function, such as `f[T](x)`, is no link.
    prose = re.sub(r"(?s)```.*?```", "", files["README.md"].decode())
    assert "Computing values" in prose and not RELATIVE_LINK.search(prose)


@pytest.mark.parametrize("package", ["client", "client/python", "client/typescript", "deploy/helm/holdfast"])
def test_packaged_readme_does_not_install_from_a_checkout(tmp_path, package):
    page = run(tmp_path, ["page", f"{package}/README.md"], INSTALL_TEXT="Install & run.").stdout
    assert "\n\nInstall & run.\n\n" in page
    assert not re.search(r"checkout|(published|crates\.io|PyPI|npm) yet|<!--", page)
    assert not RELATIVE_LINK.search(page)


def test_manual_has_every_file_that_it_links_to(tmp_path):
    manual = tmp_path / "manual"
    assert run(tmp_path, ["manual", manual]).returncode == 0
    links = [
        Path(os.path.normpath(page.parent.relative_to(manual) / link))
        for page in manual.rglob("*.md")
        for link in re.findall(r"\]\(([^():#\s]+)", page.read_text())
    ]
    assert len(links) >= 200
    # The test of the manual finds the links that are broken in the checkout too.
    assert {link for link in links if (ROOT / link).exists() and not (manual / link).exists()} == set()


def test_chart_names_the_image_of_the_repository_owner(tmp_path):
    packed = release(tmp_path, "chart", REGISTRY="", GITHUB_REPOSITORY_OWNER="Some-Owner")
    assert packed.returncode == 0, packed.stderr
    with tarfile.open(tmp_path / f"dist/holdfast-{VERSION}.tgz") as chart:
        values = yaml.safe_load(chart.extractfile("holdfast/values.yaml"))
        assert f"ghcr.io/some-owner/holdfast:{VERSION}" in chart.extractfile("holdfast/Chart.yaml").read().decode()
        assert "oci://ghcr.io/some-owner/charts/holdfast " in chart.extractfile("holdfast/README.md").read().decode()
    expected = yaml.safe_load((ROOT / "deploy/helm/holdfast/values.yaml").read_text())
    expected["image"] |= {"registry": "ghcr.io", "repository": "some-owner/holdfast"}
    assert values == expected


@pytest.mark.parametrize(
    ("repository", "guide"),
    [
        ("", "The Kubernetes guide (`docs/kubernetes.md` in the source)"),
        ("Owner/fork", f"[Kubernetes guide](https://github.com/Owner/fork/blob/v{VERSION}/docs/kubernetes.md)"),
    ],
)
def test_packaged_chart_has_no_link_outside_itself(tmp_path, repository, guide):
    packed = release(tmp_path, "chart", GITHUB_SERVER_URL="https://github.com", GITHUB_REPOSITORY=repository)
    assert packed.returncode == 0, packed.stderr
    with tarfile.open(tmp_path / f"dist/holdfast-{VERSION}.tgz") as chart:
        readme = chart.extractfile("holdfast/README.md").read().decode()
        assert chart.extractfile("holdfast/LICENSE").read() == LICENSE
    assert not RELATIVE_LINK.search(readme)
    assert guide in readme


def test_checksums_cover_only_this_version(tmp_path):
    assert release(tmp_path, "checksums").returncode == 2
    current = [f"holdfast-{VERSION}.tgz", f"holdfast_{VERSION}_amd64.deb", f"holdfast_client-{VERSION}.tar.gz"]
    for name in [*current, f"holdfast-{VERSION}0.tgz"]:
        (tmp_path / "dist" / name).write_text(name)
    assert release(tmp_path, "checksums").returncode == 0
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=tmp_path / "dist", text=True)
    assert sorted(checked.splitlines()) == [f"{name}: OK" for name in current]


@pytest.fixture
def tree(tmp_path):
    for name in (
        ".ci/version",
        "Cargo.toml",
        "Cargo.lock",
        "tests/sim/Cargo.lock",
        "client/go/client.go",
        "client/python/src/holdfast/__init__.py",
        "deploy/helm/holdfast/Chart.yaml",
        "client/typescript/package.json",
        "client/typescript/package-lock.json",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    return tmp_path


def test_version_is_set_everywhere_and_a_stray_copy_is_found(tree):
    script, chart = tree / ".ci/version", tree / "deploy/helm/holdfast/Chart.yaml"
    before = chart.read_text()
    assert subprocess.run([script, "set", "v98.7"]).returncode == 2
    subprocess.run([script, "set", "98.7.6"], check=True)
    assert all("98.7.6" in file.read_text() for file in tree.rglob("*") if file.is_file() and file != script)
    assert VERSION not in chart.read_text()
    subprocess.run([script, "check"], check=True)
    chart.write_text(before)
    assert subprocess.run([script, "check"]).returncode == 1
