"""What README.md shows works as it stands there."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from cluster import Cluster

README = Path(__file__).parents[1] / "README.md"


def test_the_examples_run(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    script = "\n".join(re.findall(r"```python\n(.*?)```", README.read_text(), re.DOTALL))
    for node, endpoint in enumerate(cluster.endpoints):
        script = script.replace(f"127.0.0.1:74{node}0", endpoint)
    exec(compile(script, str(README), "exec"), {"__name__": "shop"})
    entry, token, missing, found, change = capsys.readouterr().out.splitlines()
    assert entry.startswith("{'name': 'pro', 'seats': 7} State.FRESH ")
    assert (token, missing) == ("b'secret'", "None State.NEGATIVE")
    assert found.startswith("b'hello' State.FRESH ")
    assert change == "Cause.SET b'good evening'"
