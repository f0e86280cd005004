"""The files in the tarball and in the Debian package."""

import os
import re
import shutil
import subprocess
from pathlib import Path
from urllib.parse import unquote

import pytest
from installation import ROOT, VERSION, unpack
from test_docs import anchors, relative_links


@pytest.fixture(params=["deb", "tarball"])
def unpacked(request, tmp_path):
    """The directories of the programs and of the manual."""
    archive = request.getfixturevalue(request.param)
    if request.param == "deb":
        subprocess.run(["dpkg-deb", "--extract", archive, tmp_path], check=True)
        return tmp_path / "usr/bin", tmp_path / "usr/share/doc/holdfast"
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path, "--strip-components=1"], check=True)
    return tmp_path, tmp_path


def test_links_in_the_manual_resolve(unpacked):
    _, manual = unpacked
    links = [(page, link) for page in manual.rglob("*.md") for link in relative_links(page)]
    broken = []
    for page, link in links:
        path, _, anchor = unquote(link).partition("#")
        target = (page.parent / path).resolve() if path else page
        exists = target.exists() and target.is_relative_to(manual)
        if not exists or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
            broken.append(f"{page.relative_to(manual)}: {link}")
    assert len(links) >= 200
    assert not broken, "\n".join(broken)


def test_licence_notices_are_included(unpacked):
    _, manual = unpacked
    assert (manual / "LICENSE").read_bytes() == (ROOT / "LICENSE").read_bytes()
    assert "The LevelDB Authors" in (manual / "THIRD-PARTY-NOTICES.txt").read_text()


@pytest.fixture(scope="module")
def sections(tarball):
    """The components and the text of each section of the notices."""
    notices = subprocess.check_output(["tar", "-xOf", tarball, "--wildcards", "*/THIRD-PARTY-NOTICES.txt"], text=True)
    _, *parts = notices.split("=" * 80 + "\n")
    return list(zip(parts[::2], parts[1::2], strict=True))


def test_notices_cover_what_the_programs_contain(sections):
    for component, text in [
        ("tokio ", "Tokio Contributors"),
        ("ratatui ", "Permission is hereby granted"),
        ("openraft ", "Apache License"),
        ("hawk ", "Mozilla Public License"),
        ("RocksDB ", "Apache License"),
        ("LevelDB", "The LevelDB Authors"),
        ("xxHash", "Yann Collet"),
        ("LZ4 ", "Yann Collet"),
        ("libmimalloc-sys ", "Daan Leijen"),
        ("Lua 5.1", "PUC-Rio"),
        ("ring .*fiat", "Apache License"),
        ("ring ", "Brian Smith"),
        ("chrono ", "Kang Seonghoon"),
        ("atomic-waker ", "Alex Crichton"),
        ("adler2 ", "Jonas Schievink"),
        ("Protocol Buffers", "Google Inc."),
        ("The Rust standard library", "Apache License"),
        ("libstdc", "GCC RUNTIME LIBRARY EXCEPTION"),
        ("uPlot", "Leon Sorokin"),
    ]:
        assert any(re.search(f"(?m)^{component}", names) and text in body for names, body in sections), component
    assert not [names for names, body in sections if "<year> <copyright holders>" in body]


def test_notices_list_the_crates_that_are_linked(sections):
    command = "cargo tree --locked --workspace --features holdfast-client/cli --edges normal --no-dedupe --prefix none"
    trees = subprocess.check_output(command.split(), cwd=ROOT, text=True).split("\n\n")
    shipped = "\n".join(tree for tree in trees if tree.startswith(("holdfast-client ", "holdfast-node ")))
    linked = set(re.findall(r"(?m)^(?!holdfast-)(\S+) v(\S+)", shipped))
    listed = set(re.findall(r"(?m)^(\S+) (\d\S*) \(", "".join(names for names, _ in sections)))
    assert len(linked) >= 200
    assert listed == linked


@pytest.mark.parametrize(
    ("licence", "error"),
    [
        ('package.license = "MIT"', "bare 1.0.0 (MIT) has no licence text"),
        ('package.license = "GPL-3.0-only"', "failed to satisfy license requirements"),
        ("", "unable to synthesize license expression for 'bare 1.0.0'"),
    ],
)
def test_crate_without_a_usable_licence_stops_the_notices(tmp_path, licence, error):
    for directory in [".ci", "deploy/licenses"]:
        shutil.copytree(ROOT / directory, tmp_path / directory)
    program = 'package.license = "MIT"\ndependencies.bare.path = "../bare"\nfeatures.cli = []'
    for directory, name, rest in [
        ("node", "holdfast-node", program),
        ("client", "holdfast-client", program),
        ("bare", "bare", licence),
    ]:
        (tmp_path / directory / "src").mkdir(parents=True)
        (tmp_path / directory / "src/lib.rs").touch()
        manifest = f'package.name = "{name}"\npackage.version = "1.0.0"\n{rest}\n'
        (tmp_path / directory / "Cargo.toml").write_text(manifest)
    (tmp_path / "bare/LICENSE").write_text("../LICENSE")
    (tmp_path / "Cargo.toml").write_text('workspace.members = ["node", "client"]')
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", Path.home() / ".cache/holdfast-target")
    environment = os.environ | {"CARGO_TARGET_DIR": str(target)}
    subprocess.run(["cargo", "generate-lockfile", "--offline"], cwd=tmp_path, check=True)
    generated = subprocess.run([tmp_path / ".ci/notices"], env=environment, capture_output=True, text=True)
    assert (generated.returncode, generated.stdout) == (1, "")
    assert error in generated.stderr


def test_links_to_source_name_the_repository_only_if_it_is_known(tmp_path):
    plain = {name: value for name, value in os.environ.items() if not name.startswith("GITHUB_")}
    known = plain | {"GITHUB_SERVER_URL": "https://git.test", "GITHUB_REPOSITORY": "a/b", "GITHUB_SHA": "c"}
    for name, environment, expected in [
        ("plain", plain, "`tests/sim`"),
        ("known", known, "](https://git.test/a/b/blob/c/tests/sim)"),
    ]:
        subprocess.run([ROOT / ".ci/manual", tmp_path / name], env=environment, check=True)
        assert any(expected in page.read_text() for page in (tmp_path / name).rglob("*.md"))


@pytest.mark.parametrize("name", ["holdfast", "holdfastd"])
def test_programs_have_the_version_of_the_package(unpacked, name):
    printed = subprocess.check_output([unpacked[0] / name, "--version"], text=True)
    assert printed.split()[1].partition("+")[0] == VERSION


@pytest.mark.parametrize("name", ["holdfast", "holdfastd"])
def test_programs_need_no_libstdcxx(unpacked, name):
    needed = subprocess.check_output(["readelf", "--dynamic", unpacked[0] / name], text=True)
    assert "libc.so" in needed
    assert "libstdc++" not in needed


def test_server_needs_no_newer_glibc_than_documented(unpacked):
    symbols = subprocess.check_output(["readelf", "--version-info", unpacked[0] / "holdfastd"], text=True)
    assert max(map(int, re.findall(r"GLIBC_2\.(\d+)", symbols))) <= 34


def test_tarball_configuration_runs_in_place(machine, tarball):
    directory = f"/srv/{unpack(machine, tarball)}"
    machine.run(f"chown -R nobody {directory}")
    machine.run(f"cd {directory} && systemd-run --uid=nobody --same-dir $PWD/holdfastd --config holdfastd.yaml")
    machine.until(f"{directory}/holdfast set kept yes")
    machine.run(f"test -f {directory}/holdfast-data/identity")


def test_notices_need_cargo_about_only_in_the_workflow(tmp_path):
    # A file in place of the target directory makes the tool's installation fail.
    (tmp_path / "target").touch()
    environment = os.environ | {"CARGO_TARGET_DIR": str(tmp_path / "target"), "CARGO_NET_OFFLINE": "true"}
    local, workflow = (
        subprocess.run([ROOT / ".ci/notices"], env=environment | {"GITHUB_ACTIONS": ci}, capture_output=True, text=True)
        for ci in ("", "true")
    )
    assert local.returncode == 0, local.stderr
    assert "could not be installed" in local.stderr
    assert "Tokio Contributors" in local.stdout
    assert workflow.returncode == 1
    assert "a release needs it" in workflow.stderr
