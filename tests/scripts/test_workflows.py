"""Tests the properties of the GitHub workflows that actionlint cannot know."""

import re
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

ROOT = Path(__file__).resolve().parents[2]
WORKFLOWS = ROOT / ".github/workflows"
PUBLISHES = re.compile(r"make publish|\blogin\b|gh release|\.ci/[\w-]+ push|pypi-publish")


def jobs(workflow: str) -> dict[str, Any]:
    return dict(yaml.safe_load((WORKFLOWS / workflow).read_text())["jobs"])


def needs_a_tag(job_or_step: dict[str, Any]) -> bool:
    condition: str = job_or_step.get("if", "")
    return condition.startswith("github.event_name == 'push'") and "||" not in condition


def test_rehearsal_publishes_nothing() -> None:
    publishers = set()
    for name, job in jobs("release.yaml").items():
        for step in job.get("steps", []):
            if PUBLISHES.search(step.get("run") or step["uses"]):
                assert needs_a_tag(job) or needs_a_tag(step), f"{name} publishes without a tag"
                publishers.add(name)
    assert publishers == {"publish", "crates-io", "pypi", "npm", "go"}


def test_workflows_name_only_existing_make_targets() -> None:
    targets = set(re.findall(r"(?m)^([a-z][\w-]*):", (ROOT / "Makefile").read_text()))
    text = re.sub(r"#.*", "", "".join(workflow.read_text() for workflow in WORKFLOWS.iterdir()))
    named = {target for words in re.findall(r"\bmake((?: [a-z][\w-]*)+)", text) for target in words.split()}
    assert {"dist", "image", "suite"} <= named <= targets


def test_manual_lists_each_suite_with_its_command() -> None:
    suites = jobs("suites.yaml")["suite"]["strategy"]["matrix"]["include"]
    page = (ROOT / "docs/dev/suites.md").read_text()
    listed = dict(re.findall(r"(?m)^\| Suites +\| `([\w-]+)` \| `([^`]+)`", page))
    assert listed
    assert listed == {suite["name"]: re.sub(r"^\w+=\S+ ", "", suite["command"]) for suite in suites}
