"""Checks what the results page shows, and what a run keeps of the previous page."""

from types import SimpleNamespace

import pytest
from compare import page
from compare.comparison import Comparison, Target
from compare.rounds import Sample, Series
from compare.settings import HOLDFAST, PLAIN
from compare.waves.slices import Ratio


def series(*rates: float, cpu_us: float) -> Series:
    return Series([Sample(rate, seconds=1, cpu_us=cpu_us) for rate in rates])


def test_unsteady_rate_is_hidden_but_its_cpu_ratio_is_not() -> None:
    report = Comparison()
    results = {HOLDFAST: series(200, 300, cpu_us=3), "Valkey": series(7_000, 10_501, cpu_us=2)}
    report.compare("SET", results, "Valkey", None)
    report.loads_section("Writes", "")
    text = report.markdown()
    assert "| CPU: SET, against Valkey | 1.50 (1.50 to 1.50) |" in text
    assert "| Rate: SET, against Valkey | unsteady |" in text
    assert "| SET | Holdfast | 250 | 200 to 300 |" in text
    assert "| SET | Valkey | unsteady |  |" in text


def test_plain_build_has_its_own_column() -> None:
    report = Comparison(baseline=PLAIN)
    results = {HOLDFAST: series(40, cpu_us=1), PLAIN: series(20, cpu_us=2), "Valkey": series(10, cpu_us=4)}
    report.compare("GET", results, "Valkey", None)
    assert report.summary(report.results).splitlines() == [
        "| Measurement | Result | Without PGO |",
        "|--|--|--|",
        "| CPU: GET, against Valkey | 0.25 | 0.50 |",
        "| Rate: GET, against Valkey | 4.00 | 2.00 |",
    ]


def test_run_replaces_only_the_parts_that_succeeded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page, "provenance", lambda settings: f"Measured {settings}.\n")
    order = ["proxy", "grpc", "traces"]
    before = page.merge("", "Old head\n", {"traces": "Old traces\n", "grpc": "Old gRPC\n"}, order)
    recorder = page.Recorder(report := Comparison())
    for part in ("grpc", "proxy"):
        recorder.begin(part, "today")
        report.publish(part, {"CPU": "0.50"})
        report.section(part, "Method.", ["Load"], [["hit"]])
        if part == "grpc":
            report.abandon("grpc: the machine is busy")
    assert page.merge(before, "New head\n", recorder.blocks(), order) == (
        "New head\n\n<!-- part: proxy -->\n## proxy\n\nMethod.\n\n"
        "| Measurement | CPU |\n|--|--|\n| proxy | 0.50 |\n\nMeasured today.\n"
        "\n<!-- part: grpc -->\nOld gRPC\n"
        "\n<!-- part: traces -->\nOld traces\n"
    )


def test_only_the_terminal_shows_targets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page, "provenance", lambda settings: "")
    recorder = page.Recorder(report := Comparison(baseline=PLAIN))
    recorder.begin("proxy", None)
    found = {"nginx": [Ratio(1.2, 0.1), Ratio(1.4, 0.1)], "Varnish": [Ratio(0.5, 0.1), Ratio(0.6, 0.1)]}
    report.cpu_ratios("Hit", found, Target(1.0, is_upper=True))
    report.cpu_ratios("Hit with TLS", found, None, publishes=False)
    report.section("Hits", "Method.", ["Server"], [["nginx"]])
    assert "| CPU: Hit, against nginx | 1.200 ± 0.100 | ≤ 1.0 | **no** | 1.400 ± 0.100 |" in report.markdown()
    assert "| CPU: Hit with TLS, against Varnish | 0.500 ± 0.100 |" in report.markdown()
    assert recorder.blocks()["proxy"] == (
        "## Hits\n\nMethod.\n\n| Measurement | Against | CPU | Without PGO | Also against |\n|--|--|--|--|--|\n"
        "| Hit | nginx | 1.200 ± 0.100 | 1.400 ± 0.100 | Varnish: 0.500 ± 0.100 |\n\n"
    )


def test_part_without_figures_has_no_block() -> None:
    recorder = page.Recorder(report := Comparison())
    recorder.begin("storage", None)
    report.section("Sets", "Method.", ["Server"], [[HOLDFAST]])
    assert page.merge("<!-- part: storage -->\nOld\n", "Head\n", recorder.blocks(), ["storage"]) == "Head\n"


def test_head_keeps_the_programs_of_other_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page, "PEERS", {"sh": "-V", "not-installed": "-V"})
    monkeypatch.setattr(page, "_version", lambda path, flag: "2.0.0")
    before = "| valkey-server | 9.1.0 |\n| sh | 1.0.0 |\n\n<!-- part: idle -->\n| Holdfast | 0.5 |\n"
    head = page.head(SimpleNamespace(uses_valkey=False), before)
    assert head.endswith("|--|--|\n| valkey-server | 9.1.0 |\n| sh | 2.0.0 |\n")
