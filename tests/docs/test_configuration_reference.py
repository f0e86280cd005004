"""Checks deploy/holdfastd.yaml where the tests in node/config/src/tests cannot.

Those compare the loaded configuration's `Debug` text, which omits some settings, and look for a key in any section.
"""

from __future__ import annotations

import os
import re
import signal
from collections import defaultdict
from pathlib import Path

from references import ROOT, read, running_node, spans, table_rows

REFERENCE = read("deploy/holdfastd.yaml")


def accepted_keys() -> dict[str, set[str]]:
    """Returns the keys of each `SectionKeys` constant."""
    constant = r"const (\w+): SectionKeys =\s*SectionKeys(?:::new\(| \{\s*built: )&\[([^\]]*)\]"
    return {
        f"{path.stem}::{name}": set(re.findall(r'"(\w+)"', keys))
        for path in (ROOT / "node/config/src").rglob("*.rs")
        for name, keys in re.findall(constant, path.read_text())
    }


def shown_keys() -> list[set[str]]:
    """Returns the keys of each mapping in the reference, including those that are commented out."""
    mappings: dict[tuple[str, ...], set[str]] = defaultdict(set)
    parents: list[tuple[int, str]] = []
    # The Heroku example continues the `upstreams` section at another indentation.
    text = re.sub(r"(?m)^##   shop:\n(?:##.*\n)+", lambda block: block[0].replace("##   ", "##     "), REFERENCE)
    for line in text.splitlines():
        while (uncommented := re.sub(r"^( *)(?:# |##   |- (?=\w))", keep_indentation, line)) != line:
            line = uncommented
        if not (setting := re.match(r"( *)(\w+):(.*)", line)):
            continue
        indentation, key, value = len(setting[1]), setting[2], setting[3]
        parents = [parent for parent in parents if parent[0] < indentation]
        path = tuple(name for _, name in parents)
        # Each example of an upstream or a secret shows only some of their keys.
        mappings[(path[0], "*") if len(path) == 2 and path[0] in ("upstreams", "secrets") else path].add(key)
        mappings[(*path, key)].update(re.findall(r"[{,] ?(\w+): ", value))
        parents.append((indentation, key))
    return list(mappings.values())


def keep_indentation(marker: re.Match[str]) -> str:
    return marker[1] + ("  " if marker[0].endswith("- ") else "")


def test_every_key_is_shown_beside_its_siblings() -> None:
    accepted, shown = accepted_keys(), shown_keys()
    assert len(accepted) >= 39
    missing = {section: min((keys - mapping for mapping in shown), key=len) for section, keys in accepted.items()}
    assert {section: keys for section, keys in missing.items() if keys} == {}


def test_page_lists_every_section_once() -> None:
    listed = [name for cells in table_rows(read("docs/configuration.md"), "Section") for name in spans(cells[0])]
    assert sorted(listed) == sorted(accepted_keys()["sections::TOP"])


def test_reloading_the_reference_needs_no_restart(tmp_path: Path) -> None:
    """A node without settings accepts the reload only if `cluster` and `redis` show their defaults."""
    with running_node(tmp_path, "") as node:
        node.metrics_with("holdfast_ready 1")
        (tmp_path / "new.yaml").write_text(REFERENCE.replace(": /var/lib/holdfast", ": ./holdfast-data"))
        os.replace(tmp_path / "new.yaml", node.config)
        node.process.send_signal(signal.SIGHUP)
        page = node.metrics_with(r"holdfast_config_reloads_total\S+ [1-9]")
    assert 'holdfast_config_reloads_total{outcome="refused"} 0' in page, node.log.read_text()


def test_switches_show_their_defaults() -> None:
    source = "".join(path.read_text() for path in (ROOT / "node/config/src").rglob("*.rs"))
    switches = re.findall(r'\.boolean\("(\w+)"\)\s*\.unwrap_or\((true|false)\)', source)
    assert len(switches) >= 5
    for key, default in switches:
        assert set(re.findall(rf"(?m)^[# ]*{key}: (true|false)$", REFERENCE)) == {default}, key


def test_upstream_limits_are_the_defaults() -> None:
    source = read("node/upstream/src/limits.rs")
    limits = source.split("impl Default for Limits")[1].split("\n}\n")[0]
    for key in ("max_concurrent", "max_backlog"):
        (default,) = re.findall(rf"{key}: ([\d_]+),", limits)
        assert f"#     {key}: {int(default)}\n" in REFERENCE
    breaker = re.sub(r"Duration::from_secs\((\d+)\)", r"\1s", source.split("const DEFAULT: Self")[1].split("};")[0])
    settings = ", ".join(re.findall(r"(\w+: \S+),", breaker))
    assert f"#     breaker: {{{settings}}}\n" in REFERENCE
