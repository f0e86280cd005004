"""Under gevent, a waiting call blocks only its own greenlet."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster


@pytest.mark.parametrize("patch", ["before-import", "after-import", "before-fork"])
def test_calls_and_watches_yield_to_other_greenlets(cluster: Cluster, key: str, patch: str) -> None:
    tests = Path(__file__).parent
    ran = subprocess.run(
        [sys.executable, tests / "gevent_app.py", cluster.endpoints[0], key, patch],
        env={**os.environ, "PYTHONPATH": str(tests.parent / "src")},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert (ran.returncode, ran.stdout) == (0, "2\n"), ran.stderr
