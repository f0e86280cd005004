"""Compares docs/metrics.md with the code and with a node, and the metrics on every other page with docs/metrics.md.

A node omits a metric that has no series, so the list of all names comes from the code that registers them.
"""

from __future__ import annotations

import re
from pathlib import Path

from references import PAGES, ROOT, read, running_node, spans, table_rows

ROWS = table_rows(read("docs/metrics.md"), "Metric")
SERIES = [(span.rstrip("}").partition("{"), meaning) for names, meaning in ROWS for span in spans(names)]
LABELS = {name: set(filter(None, labels.split(","))) for (name, _, labels), _ in SERIES}
HISTOGRAMS = {name for (name, _, _), meaning in SERIES if name.endswith("_seconds") and "histogram" in meaning.lower()}
OF_CHECK = {name for name in LABELS if name.startswith("holdfast_check_")}
# Their series need a certificate, a peer, a failing upstream, a panic, a finished count, or Linux.
CONDITIONAL = re.compile(r"tls_|clock_offset|upstream_runway|panicked|stored_bytes|capacity|resident|descriptors$")
CONFIG = """
upstreams:
  api: {http: {url: "http://localhost/", unix: /nonexistent/origin.sock}}
proxies:
  api: {listen: "127.0.0.1:0", upstream: api}
policies:
  - {match: "user/*", max_bytes: 1MiB}
"""


def registered() -> list[str]:
    """Returns the names in the calls of `Registrar`, which lack the suffixes `_total` and `_info`."""
    names = []
    for path in (ROOT / "node").rglob("*.rs"):
        source = path.read_text().split("#[cfg(test)]\nmod tests")[0]
        if "Registrar" in source:
            for method, name in re.findall(r'\b(plain|bytes|seconds|register|set)\(\s*"(\w+)",', source):
                names.append(f"holdfast_{name}_{method}" if method in ("bytes", "seconds") else f"holdfast_{name}")
    return names


def test_page_lists_every_registered_metric_once() -> None:
    listed = [re.sub("_(total|info)$", "", name) for (name, _, _), _ in SERIES if name not in OF_CHECK]
    assert sorted(listed) == sorted(registered())


def test_page_lists_the_metrics_of_check() -> None:
    source = read("client/src/cli/check/prometheus.rs")
    families = re.findall(r'page\.family\(\s*"(\w+)",\s*(?:help|"[^"]*"),\s*"(\w+)"', source)
    printed = {name: {label} for name, label in families}
    printed.update({name: set() for name in re.findall(r'page\.number\(\s*"(\w+)"', source)})
    assert {name.removeprefix("holdfast_check_"): LABELS[name] for name in OF_CHECK} == printed


def test_node_serves_the_listed_names_and_labels(tmp_path: Path) -> None:
    expected = [name for name in LABELS if name not in OF_CHECK and not CONDITIONAL.search(name)]
    with running_node(tmp_path, CONFIG) as node:
        page = node.metrics_with(*(f"{name}(_count)?[{{ ]" for name in expected))
    histograms = set(re.findall(r"(?m)^# TYPE (\w+) histogram", page))
    assert histograms == HISTOGRAMS
    for name, labels in re.findall(r"(?m)^(\w+)(\S*)", page):
        family = re.sub("_(bucket|count|sum)$", "", name)
        served = set(re.findall(r'(\w+)="', labels)) - {"le"}
        assert LABELS.get(family if family in histograms else name) == served, name


def test_metrics_of_all_pages_exist() -> None:
    crates = {
        name.replace("-", "_")
        for manifest in [*ROOT.glob("*/Cargo.toml"), *ROOT.glob("*/*/Cargo.toml")]
        for name in re.findall(r'(?m)^name = "([\w-]+)"', manifest.read_text())
    }
    known = {*LABELS, *crates, *(f"{name}_{part}" for name in HISTOGRAMS for part in ("bucket", "count", "sum"))}
    known.add("holdfast_listen_probe")  # A PostgreSQL channel.
    # Leaves out file names and patterns, such as holdfast_1.0.deb and holdfast_*.
    metric = re.compile(r"(?<![\w/.-])holdfast_[a-z_]*[a-z](?![\w*-]|\.\w)")
    named = [(page, name) for page in [ROOT / "README.md", *PAGES] for name in metric.findall(page.read_text())]
    assert len(named) > len(LABELS)
    assert [f"{page.relative_to(ROOT)}: {name}" for page, name in named if name not in known] == []
