"""Checks that the catalog of remedies covers every condition and alert, and names only tests that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CATALOG = ROOT / "tests/remedies/catalog.md"


def names_in(path: str, pattern: str) -> set[str]:
    names = set(re.findall(pattern, (ROOT / path).read_text()))
    assert names, f"`{pattern}` matches nothing in {path}"
    return names


def test_every_remedy_has_a_test_or_a_reason() -> None:
    lines = [line for line in CATALOG.read_text().splitlines() if line.startswith("| ")]
    rows = [line.strip("| ").split(" | ") for line in lines if not line.endswith("| Test |")]
    required = names_in("proto/src/verdict/condition.rs", r"(\w+): (?:Critical|Warning),")
    required |= names_in("deploy/helm/holdfast/files/rules.yaml", r"- alert: Holdfast(\w+)")
    required |= names_in("node/telemetry/src/metrics/unprotected.rs", r'\w+: "(\w+)", "')
    listed = {name for subject, _, _ in rows for name in re.findall(r"`(\w+)`", subject)}
    assert required - listed == set(), f"add these to {CATALOG}"

    for subject, remedy, evidence in rows:
        tests = re.findall(r"\[(\w+)\]\((.+?)\)", evidence)
        assert tests or re.match(r"(Nothing to follow|Untested): \w", evidence), f"{subject}: {remedy}"
        for name, path in tests:
            assert re.search(rf"\b(def|fn) {name}\(", (CATALOG.parent / path).read_text()), f"{path} has no {name}"
