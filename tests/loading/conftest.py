"""Adds the option for a benchmark run, and makes failed assertions in the scenarios show their values."""

import pytest

pytest.register_assert_rewrite("scenarios", "near_scenarios", "near_reader")


def pytest_addoption(parser):
    parser.addoption("--speed-targets", action="store_true", help="also bound single waits; needs an idle machine")
