"""The keys of functions that are defined in `__main__`."""

from __future__ import annotations

import os
import subprocess
import sys
import zipapp
from pathlib import Path

import pytest

import holdfast

PROGRAM = """
import multiprocessing
from holdfast.naming import Naming

SHOP = {shop!r}

def total(year):
    return SHOP

def key():
    return Naming(total, None, ()).key((2026,), {{}}).decode()

if __name__ == "__main__":
    {main}
"""
IN_CHILD = "with multiprocessing.get_context('spawn').Pool(1) as pool: print(pool.apply(key))"


def program(shop: str, main: str = "print(key())") -> str:
    return PROGRAM.format(shop=shop, main=main)


def run(directory: Path, *arguments: str, stdin: str | None = None) -> str:
    environment = {**os.environ, "PYTHONPATH": str(Path(holdfast.__file__).parents[1])}
    command = [sys.executable, "-B", *arguments]
    output = subprocess.check_output(command, cwd=directory, env=environment, input=stdin, text=True).strip()
    assert output.endswith(".total(2026)"), output
    return output


def install(directory: Path, source: str) -> Path:
    directory.mkdir()
    (directory / "job.py").write_text(source)
    return directory


@pytest.mark.parametrize("arguments", ["job.py", "-m job", "-m cProfile -o profile job.py"])
def test_only_copies_of_a_script_share_keys(tmp_path: Path, arguments: str) -> None:
    shops = {"sales": "sales", "payroll": "payroll", "copy": "sales"}
    sales, payroll, copy = (
        run(install(tmp_path / at, program(shop)), *arguments.split()) for at, shop in shops.items()
    )
    assert sales == copy != payroll
    assert sales.startswith("job-")


def test_spawned_child_has_the_keys_of_its_parent(tmp_path: Path) -> None:
    source = program("sales", f"print(key())\n    {IN_CHILD}")
    parent, child = run(install(tmp_path / "sales", source), "job.py").splitlines()
    assert parent == child


def test_archives_are_told_apart(tmp_path: Path) -> None:
    keys = []
    for number, shop in enumerate(["sales", "payroll", "sales"]):
        directory = install(tmp_path / str(number), program(shop))
        (directory / "job.py").rename(directory / "__main__.py")
        zipapp.create_archive(directory)
        keys.append(run(tmp_path, f"{number}.pyz"))
    assert keys[0] == keys[2] != keys[1]


def test_commands_are_told_apart(tmp_path: Path) -> None:
    sales, payroll, again = (run(tmp_path, "-c", program(shop)) for shop in ["sales", "payroll", "sales"])
    assert sales != payroll
    assert (sales == again) == (sys.version_info >= (3, 10))


def test_sessions_without_a_source_share_nothing(tmp_path: Path) -> None:
    assert run(tmp_path, "-", stdin=program("sales")) != run(tmp_path, "-", stdin=program("sales"))
