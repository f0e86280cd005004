"""Runs the examples of the README and the getting-started page, and checks the links of all Markdown files.

HOLDFAST_BIN names the directory that holds `holdfast` and `holdfastd`. In a page:

- A `console` block is a shell session. Each `$ ` line must exit with 0 and print the lines below it,
  where `...` matches any text.
- A `yaml` block that starts with `# NAME.yaml` is saved under that name.
- A `sh` block may hold only `make` commands, whose targets must exist.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import select
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

import pytest

ROOT = Path(__file__).resolve().parents[2]
FENCED = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
DOCUMENTED_PORT = re.compile(r"\b(74[0-2][0-3]|8000)\b")
PORT_COUNT = 25
COMMAND_TIMEOUT_SECONDS = 60


def markdown_files() -> list[Path]:
    found = []
    for directory, children, files in os.walk(ROOT):
        children[:] = [
            name
            for name in children
            if name == ".github" or not (name.startswith(".") or name in ("target", "node_modules"))
        ]
        found += [Path(directory, name) for name in files if name.endswith(".md")]
    return sorted(found)


def free_port_range() -> int:
    """Returns the first of PORT_COUNT free ports, below the range that outgoing connections use."""
    for _ in range(100):
        first = random.randrange(20000, 32000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in range(first, first + PORT_COUNT):
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return first
    raise AssertionError(f"found no {PORT_COUNT} consecutive free ports")


class Shell:
    """One bash session in its own process group, with the documented ports mapped to free ones."""

    def __init__(self, directory: Path, binaries: Path) -> None:
        self.directory = directory
        self.first_port = free_port_range()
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
        )

    def map_ports(self, text: str) -> str:
        def mapped(port: re.Match[str]) -> str:
            offset = PORT_COUNT - 1 if port[0] == "8000" else int(port[0]) - 7400
            return str(self.first_port + offset)

        return DOCUMENTED_PORT.sub(mapped, text.replace("holdfastd dev", "holdfastd dev --port 7400"))

    def run(self, command: str) -> tuple[int, str]:
        """Returns the command's exit code and its output, without bash's own reports of killed jobs."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{{ {self.map_ports(command)}\n}} < /dev/null > .output 2>&1; echo $?\n".encode())
        finished, _, _ = select.select([self.process.stdout], [], [], COMMAND_TIMEOUT_SECONDS)
        assert finished, f"`{command}` did not finish\n{self.logs()}"
        code = int(self.process.stdout.readline())
        output = (self.directory / ".output").read_text()
        return code, re.sub(r"(?m)^bash: line \d+: +\d+ (Killed|Terminated).*\n", "", output)

    def logs(self) -> str:
        return "\n".join(f"{log.name}:\n{log.read_text()[-2000:]}" for log in sorted(self.directory.glob("*.log")))

    def close(self) -> None:
        with self.process:
            os.killpg(self.process.pid, signal.SIGKILL)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    assert os.environ.get("HOLDFAST_BIN"), "set HOLDFAST_BIN to the directory that holds holdfast and holdfastd"
    binaries = Path(os.environ["HOLDFAST_BIN"]).resolve()
    for name in ("holdfast", "holdfastd"):
        assert os.access(binaries / name, os.X_OK), f"{binaries} has no {name}"
    # The README's commands start in a checkout.
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    with contextlib.closing(Shell(tmp_path, binaries)) as session:
        yield session


def matches(shown: str, output: str) -> bool:
    """Compares documented and actual output, ignoring the width of columns."""
    shown, output = (re.sub(" +", " ", text).strip() for text in (shown, output))
    return re.fullmatch(".*".join(map(re.escape, shown.split("..."))), output, re.DOTALL) is not None


@pytest.mark.parametrize(("page", "minimum_commands"), [("README.md", 8), ("docs/getting-started.md", 30)])
def test_examples_print_what_the_page_shows(page: str, minimum_commands: int, shell: Shell) -> None:
    commands = 0
    for language, block in FENCED.findall((ROOT / page).read_text()):
        if language == "console":
            assert block.startswith("$ "), block
            for step in re.split(r"(?m)^\$ ", block)[1:]:
                command, _, shown = step.partition("\n")
                code, output = shell.run(command)
                assert code == 0, f"`{command}` exited with {code}:\n{output}\n{shell.logs()}"
                assert matches(shell.map_ports(shown), output), f"`{command}` printed:\n{output}\nexpected:\n{shown}"
                commands += 1
        elif language == "yaml":
            name = re.match(r"# (\w+\.yaml)\n", block)
            assert name, f"the block does not name its file:\n{block}"
            (shell.directory / name[1]).write_text(shell.map_ports(block))
        elif language == "sh":
            assert all(line.startswith("make ") for line in block.splitlines()), f"use a console block for:\n{block}"
        else:
            assert language == "text", f"nothing checks this block:\n{block}"
    assert commands >= minimum_commands


def test_documented_make_targets_exist() -> None:
    targets = set(re.findall(r"(?m)^([a-z][\w-]*):", (ROOT / "Makefile").read_text()))
    documented = set()
    for page in markdown_files():
        text = page.read_text()
        documented.update(re.findall(r"`make ([a-z][\w-]*)", text))
        for _, block in FENCED.findall(text):
            documented.update(re.findall(r"(?m)^(?:\$ )?make ([a-z][\w-]*)", block))
    assert {"demo", "run", "test"} <= documented
    assert documented - targets == set()


def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the page's headings."""
    found: set[str] = set()
    for heading in re.findall(r"(?m)^#+ +(.*)", FENCED.sub("", page.read_text())):
        title = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", heading).strip().lower()
        anchor = slug = re.sub(r"[^\w\- ]", "", title).replace(" ", "-")
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{slug}-{repeats}"
        found.add(anchor)
    return found


def relative_links(page: Path) -> list[str]:
    prose = re.sub(r"`[^`\n]*`", "", FENCED.sub("", page.read_text()))
    links = re.findall(r"\]\(([^)\s]+)[^)]*\)", prose) + re.findall(r"(?m)^\[[^\]]+\]: +(\S+)", prose)
    return [link for link in links if not re.match(r"[a-z]+:", link)]


def test_relative_links_resolve() -> None:
    links = [(page, link) for page in markdown_files() for link in relative_links(page)]
    broken = []
    for page, link in links:
        path, _, anchor = unquote(link).partition("#")
        target = (page.parent / path).resolve() if path else page
        exists = target.exists() and target.is_relative_to(ROOT)
        if not exists or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
            broken.append(f"{page.relative_to(ROOT)}: {link}")
    assert len(links) >= 50
    assert not broken, "\n".join(broken)


def test_readme_links_to_every_page() -> None:
    pages = {f"docs/{page.name}" for page in (ROOT / "docs").glob("*.md")}
    assert pages
    assert pages - set(relative_links(ROOT / "README.md")) == set()
