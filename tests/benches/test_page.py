"""Checks what the results page shows, and what a run keeps of the previous page."""

from types import SimpleNamespace

import pytest
from compare import page
from compare.comparison import Comparison, Target
from compare.rounds import Sample, Series
from compare.settings import HOLDFAST, PLAIN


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
        report.target(f"CPU: {part}", [0.5], Target(1.0, is_upper=True))
        report.section(part, "Method.", ["Load"], [["hit"]])
        if part == "grpc":
            report.abandon("grpc: the machine is busy")
    assert page.merge(before, "New head\n", recorder.blocks(), order) == (
        "New head\n\n<!-- part: proxy -->\n## proxy\n\nMethod.\n\n"
        "| Measurement | Result |\n|--|--|\n| CPU: proxy | 0.50 |\n\n| Load |\n|--|\n| hit |\n\nMeasured today.\n"
        "\n<!-- part: grpc -->\nOld gRPC\n"
        "\n<!-- part: traces -->\nOld traces\n"
    )


def test_head_keeps_the_programs_of_other_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page, "PEERS", {"sh": "-V", "not-installed": "-V"})
    monkeypatch.setattr(page, "_version", lambda path, flag: "2.0.0")
    before = "| valkey-server | 9.1.0 |\n| sh | 1.0.0 |\n\n<!-- part: idle -->\n| Holdfast | 0.5 |\n"
    head = page.head(SimpleNamespace(uses_valkey=False), before)
    assert head.endswith("|--|--|\n| valkey-server | 9.1.0 |\n| sh | 2.0.0 |\n")
