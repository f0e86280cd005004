"""Runs the examples of the README, the getting-started page and the guides.

HOLDFAST_BIN names the directory that holds `holdfast` and `holdfastd`. The README is written for the programs of
`make dev`, so its tests prefer HOLDFAST_DEV_BIN. In a page:

- A `console` block is a shell session. Each `$ ` line must exit with 0 and print the lines below it,
  where `...` matches any text.
- A block that starts with a file name in a comment, such as `# a.yaml` or `-- schema.sql`, is saved under that name.
- Any other `sh` block may hold only `make` commands, whose targets must exist, or the README's `helm install`, which
  has its own test.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import re
import select
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness.ports import reserved_range
from test_docs import FENCED, ROOT

PROGRAMS = ("holdfast", "holdfastd")
FILE_NAME = re.compile(r"(?:#|--) (\w+\.(?:yaml|py|sh|sql))\n")
# Four nodes use the ports from 7400 to 7433, and keep their offsets. The origin, the proxy and PostgreSQL follow them,
# and then a second cluster, from 7500 to 7533.
PORT_OFFSETS = {
    **{str(7400 + offset): offset for offset in range(34)},
    "8000": 34,
    "8080": 35,
    "5440": 36,
    **{str(7500 + offset): 40 + offset for offset in range(34)},
}
DOCUMENTED_PORT = re.compile(r"\b(7[45][0-3][0-3]|8000|8080|5440)\b")
PORT_COUNT = max(PORT_OFFSETS.values()) + 1
DEV_ARGUMENTS = "dev --nodes 3 --processes --data-dir target/dev-cluster"
HELM_INSTALL = re.compile(r"(?m)^helm install (\S+) (\S+)(.*)")
# Ends a test whose command hangs. It does not assert how fast a command is.
COMMAND_TIMEOUT_SECONDS = 180


def matches(shown: str, output: str) -> bool:
    """Compares documented and actual output, ignoring the width of columns."""
    shown, output = (re.sub(" +", " ", text).strip() for text in (shown, output))
    return re.fullmatch(".*".join(map(re.escape, shown.split("..."))), output, re.DOTALL) is not None


class Shell:
    """One bash session in its own process group, with the documented ports mapped to free ones."""

    def __init__(self, directory: Path, binaries: Path, first_port: int, user: pwd.struct_passwd | None) -> None:
        self.directory = directory
        self.first_port = first_port
        environment = {
            "PATH": f"{binaries}{os.pathsep}{os.environ['PATH']}",
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "HOLDFAST_ENDPOINTS": f"127.0.0.1:{self.first_port}",
        }
        self.process = subprocess.Popen(
            ["bash"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            cwd=directory,
            env=environment,
            start_new_session=True,
            user=user.pw_uid if user else None,
            group=user.pw_gid if user else None,
            extra_groups=[] if user else None,
        )

    def map_ports(self, text: str) -> str:
        text = re.sub(r"holdfastd dev(?! --port)", "holdfastd dev --port 7400", text)
        return DOCUMENTED_PORT.sub(lambda port: str(self.first_port + PORT_OFFSETS[port[0]]), text)

    def run(self, command: str) -> tuple[int, str]:
        """Returns the command's exit code and its output, without bash's own reports of killed jobs."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{{ {self.map_ports(command)}\n}} < /dev/null > .output 2>&1; echo $?\n".encode())
        finished, _, _ = select.select([self.process.stdout], [], [], COMMAND_TIMEOUT_SECONDS)
        assert finished, f"`{command}` did not finish\n{self.logs()}"
        code = int(self.process.stdout.readline())
        output = (self.directory / ".output").read_text()
        return code, re.sub(r"bash: line \d+: +\d+ (Killed|Terminated).*\n", "", output)

    def follow(self, page: str, stand_ins: dict[str, str] | None = None) -> int:
        """Runs the page's examples, and returns the number of commands. `stand_ins` replaces those that download."""
        commands = 0
        unused = dict(stand_ins or {})
        for language, block in FENCED.findall((ROOT / page).read_text()):
            if language == "console":
                assert block.startswith("$ "), block
                for step in re.split(r"(?m)^\$ ", block)[1:]:
                    command, _, shown = step.partition("\n")
                    self.check(unused.pop(command, command), shown)
                    commands += 1
            elif name := FILE_NAME.match(block):
                (self.directory / name[1]).write_text(self.map_ports(block))
            elif language == "sh":
                checked = ("make ", "helm install ") if page == "README.md" else ("make ",)
                assert all(line.startswith(checked) for line in block.splitlines()), f"use a console block:\n{block}"
            else:
                assert language == "text", f"nothing checks this block, and it names no file:\n{block}"
        assert not unused, f"{page} no longer has these commands: {list(unused)}"
        return commands

    def check(self, command: str, shown: str = "") -> None:
        code, output = self.run(command)
        assert code == 0, f"`{command}` exited with {code}:\n{output}\n{self.logs()}"
        assert matches(self.map_ports(shown), output), f"`{command}` printed:\n{output}\nexpected:\n{shown}"

    def logs(self) -> str:
        logs = sorted([*self.directory.glob("*.log"), *self.directory.glob("target/*.log")])
        return "\n".join(f"{log.name}:\n{log.read_text()[-2000:]}" for log in logs)

    def close(self) -> None:
        with self.process:
            os.killpg(self.process.pid, signal.SIGKILL)


@contextlib.contextmanager
def open_shell(directory: Path, binaries: Path, user: pwd.struct_passwd | None = None) -> Iterator[Shell]:
    with reserved_range(PORT_COUNT) as port, contextlib.closing(Shell(directory, binaries, port, user)) as session:
        yield session


def programs_in(variable: str) -> Path:
    assert os.environ.get(variable), f"set {variable} to the directory that holds holdfast and holdfastd"
    directory = Path(os.environ[variable]).resolve()
    for name in PROGRAMS:
        assert os.access(directory / name, os.X_OK), f"{directory} has no {name}"
    return directory


@pytest.fixture
def binaries() -> Path:
    return programs_in("HOLDFAST_BIN")


@pytest.fixture
def dev_binaries() -> Path:
    return programs_in("HOLDFAST_DEV_BIN" if os.environ.get("HOLDFAST_DEV_BIN") else "HOLDFAST_BIN")


@pytest.fixture
def shell(tmp_path: Path, binaries: Path) -> Iterator[Shell]:
    """A session in an empty directory."""
    with open_shell(tmp_path, binaries) as session:
        yield session


@pytest.fixture
def unprivileged_shell(request: pytest.FixtureRequest, binaries: Path) -> Iterator[Shell]:
    """The same, but never as root, which PostgreSQL refuses."""
    if os.geteuid() != 0:
        yield request.getfixturevalue("shell")
        return
    user = pwd.getpwnam("nobody")
    # Only root can enter pytest's directory, and usually that of the binaries.
    with tempfile.TemporaryDirectory(prefix="holdfast-guide-", ignore_cleanup_errors=True) as temporary:
        home = Path(temporary, "home")
        home.mkdir()
        for directory in (temporary, home):
            os.chown(directory, user.pw_uid, user.pw_gid)
        for name in PROGRAMS:
            os.chown(shutil.copy(binaries / name, temporary), user.pw_uid, user.pw_gid)
        with open_shell(home, Path(temporary), user) as session:
            yield session


@pytest.fixture
def checkout_shell(tmp_path: Path, dev_binaries: Path) -> Iterator[Shell]:
    """A session in a checkout in which `make dev` is running."""
    for name in ("client", "deploy"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / "target").mkdir()
    (tmp_path / ".cache/holdfast-target").mkdir(parents=True)
    (tmp_path / ".cache/holdfast-target/debug").symlink_to(dev_binaries)
    # The README must put the programs on the PATH itself. These fail if it does not, and hide any installed ones.
    hidden = tmp_path / "hidden"
    hidden.mkdir()
    for name in PROGRAMS:
        (hidden / name).write_text(f"#!/bin/sh\necho {name} is not on the PATH; exit 127\n")
        (hidden / name).chmod(0o755)
    with open_shell(tmp_path, hidden) as session:
        session.check(f"~/.cache/holdfast-target/debug/holdfastd {DEV_ARGUMENTS} > dev.log 2>&1 & make_dev=$!")
        session.check("until grep -qs 'is ready' dev.log || ! kill -0 $make_dev; do sleep 0.2; done")
        yield session


def test_readme(checkout_shell: Shell) -> None:
    # Stands in for the reader's virtual environment without a download: pytest's own has the client's dependencies.
    python = checkout_shell.directory / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH=client/python/src exec {shlex.quote(sys.executable)} -B "$@"\n')
    install = "python3 -m venv target/venv && target/venv/bin/pip install -q ./client/python"
    stand_in = "mkdir -p target/venv/bin && install python target/venv/bin"

    assert checkout_shell.follow("README.md", {install: stand_in}) >= 25

    # The killed process was the leader's: that node is down, and another one leads.
    checkout_shell.check("until holdfast cluster status -o raw | grep . | grep -qvx $leader; do sleep 1; done")
    nodes = json.loads(checkout_shell.run("holdfast cluster status -o json")[1])["nodes"]
    killed = checkout_shell.run("echo $leader")[1].strip()
    assert [node["healthy"] for node in nodes if node["name"] == killed] == [False]

    # The README says that the node returns at the next start, with the data.
    checkout_shell.check("kill $make_dev; wait $make_dev")
    checkout_shell.check(f"holdfastd {DEV_ARGUMENTS} > restarted.log 2>&1 &")
    checkout_shell.check("until holdfast cluster health > /dev/null 2>&1; do sleep 1; done")
    checkout_shell.check("holdfast get greeting --consistency linearizable --raw", "hello again")


def test_readme_cluster_is_that_of_make_dev() -> None:
    (recipe,) = re.findall(r"(?m)^dev:.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text())
    assert f'/debug/holdfastd" {DEV_ARGUMENTS} $(ARGS)\n' in recipe


def test_readme_helm_command() -> None:
    ((release, chart, options),) = HELM_INSTALL.findall((ROOT / "README.md").read_text())
    helm = shutil.which("helm", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    assert helm, "helm is neither beside pytest nor on the PATH; run `make tools`"

    def run(*arguments: str) -> str:
        command = [helm, *arguments, *shlex.split(options)]
        ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_SECONDS)
        assert ended.returncode == 0, f"{command}:\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    run("lint", "--strict", chart)
    objects = run("template", release, chart).split("\n---\n")
    (nodes,) = (text for text in objects if "\nkind: StatefulSet\n" in text)
    assert "\n  replicas: 3\n" in nodes
    assert "\n  volumeClaimTemplates:\n" in nodes
    assert re.search(r'image: "?registry\.example\.com/holdfast:\d', nodes)
    assert any(re.search(r"(?m)^    version: 2$", text) for text in objects if "\nkind: ConfigMap\n" in text)


def test_getting_started(shell: Shell) -> None:
    assert shell.follow("docs/getting-started.md") >= 30


def test_http_api_guide(shell: Shell) -> None:
    assert shell.follow("docs/guides/http-api.md") >= 12


def test_database_query_guide(unprivileged_shell: Shell) -> None:
    assert unprivileged_shell.follow("docs/guides/database-query.md") >= 12


def test_database_query_guide_with_partitions_and_other_spellings(unprivileged_shell: Shell, tmp_path: Path) -> None:
    user = "3f2b8c1e-9a4d-4e6f-b7a0-5c1d2e3f4a5b"
    text = (ROOT / "docs/guides/database-query.md").read_text()
    for pattern, replacement in [
        (r"(CREATE TABLE (\w+) .*);", r"\1 PARTITION BY RANGE (id); CREATE TABLE \2_all PARTITION OF \2 DEFAULT;"),
        ("user_id int", "user_id uuid"),
        (r"(VALUES \(\d+), 7,", rf"\1, '{user}',"),
        ("orders/7", f"orders/{user.upper()}"),
    ]:
        text, count = re.subn(pattern, replacement, text)
        assert count, pattern
    page = tmp_path / "guide.md"
    page.write_text(text)
    assert unprivileged_shell.follow(str(page)) >= 12


def test_function_result_guide(shell: Shell) -> None:
    # Stands in for the reader's virtual environment without a download: pytest's own has the client's dependencies.
    programs, client = (shlex.quote(str(path)) for path in (Path(sys.executable).parent, ROOT / "client/python/src"))
    shell.check(f"export PATH={programs}:$PATH PYTHONPATH={client} PYTHONDONTWRITEBYTECODE=1")
    assert shell.follow("docs/guides/function-result.md") >= 12


def test_regions_guide(shell: Shell) -> None:
    assert shell.follow("docs/guides/regions.md") >= 20


def test_every_guide_has_a_test() -> None:
    tests = {f"test_{page.stem.replace('-', '_')}_guide" for page in ROOT.glob("docs/guides/*.md")}
    assert tests
    assert tests - globals().keys() == set()
