"""A response without a stale window is refreshed before its readers would wait."""

import json
import subprocess
import time
from datetime import datetime

import pytest
from api import FRESH, call, stored, until
from harness.holdfast import under_test


@pytest.fixture(scope="module")
def nodes(start_for_module):
    policies = [
        {"match": "api/ahead/threshold", "eager_refresh_threshold": 0.5},
        {"match": "api/ahead/off", "eager_refresh_threshold": 0},
        {"match": "api/ahead/spaced", "min_refresh_interval": "1s"},
    ]
    return start_for_module({}, policies=policies, policy_defaults={"ttl_jitter": 0})


def holdfast(node, *arguments):
    command = [under_test("holdfast"), *arguments, "-e", f"127.0.0.1:{node.client_port}"]
    return subprocess.run(command, capture_output=True, check=False, text=True).stdout


def inspect(node, path):
    """Inspects the only response that is stored for a path."""
    scan = ["scan", f"api{path}", "--keys-only", "-o", "raw"]
    until(lambda: holdfast(node, *scan))
    return json.loads(holdfast(node, "inspect", holdfast(node, *scan).strip(), "-o", "json"))


def lead_seconds(node, path):
    """Returns how long before it goes stale the response is due."""
    entry = inspect(node, path)["entry"]
    due, stale = (datetime.fromisoformat(entry[name].rstrip("Z")) for name in ("refresh_at", "fresh_until"))
    return (stale - due).total_seconds()


@pytest.mark.parametrize(
    ("name", "reason"), [("default", "by_rate"), ("threshold", "since the last fetch"), ("off", "no refresh point")]
)
def test_by_rate_is_the_default_without_a_threshold(api, nodes, port, name, reason):
    api.routes[f"/ahead/{name}"] = (200, FRESH, b"{}")
    stored(port, f"/ahead/{name}")
    assert reason in inspect(nodes[0], f"/ahead/{name}")["forecast"]["reason"]


def test_short_lifetime_leaves_time_for_the_fetch(api, nodes, port):
    def slow(_):
        time.sleep(0.1)
        return 200, {"Cache-Control": "max-age=1"}, b"{}"

    api.routes["/ahead/short"] = api.routes["/ahead/spaced"] = slow
    # A fetch that a busy machine stretches beyond half the lifetime gets no lead.
    until(lambda: call(port, "/ahead/short").status == 200 and lead_seconds(nodes[0], "/ahead/short") >= 0.4)
    assert "since the last fetch" in inspect(nodes[0], "/ahead/short")["forecast"]["reason"]
    call(port, "/ahead/spaced")
    assert lead_seconds(nodes[0], "/ahead/spaced") == 0


def test_callers_entry_leaves_time_for_a_read(api, nodes, port):
    api.routes["/ahead/own"] = (200, FRESH, b"{}")
    stored(port, "/ahead/own", Authorization="token ada")
    assert lead_seconds(nodes[0], "/ahead/own") > 60
