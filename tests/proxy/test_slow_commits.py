"""A slow commit hands a response over before it is stored. Later reads share it only if it may be reused."""

import subprocess
from pathlib import Path

import pytest
from api import FRESH, call

SLOW_DISK = Path(__file__).parents[1] / "src/slow_disk.c"
SYNC_MS = 200


@pytest.fixture(scope="module")
def nodes(start_for_module, tmp_path_factory):
    directory = tmp_path_factory.mktemp("slow_disk")
    library = directory / "slow_disk.so"
    delay_ms = directory / "delay_ms"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, SLOW_DISK, "-ldl"], check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        patch.setenv("SLOW_DISK_FILE", str(delay_ms))
        started = start_for_module({}, nodes=3, proxy={"fallback": "all"}, policy_defaults={"soft_timeout": "20ms"})
    delay_ms.write_text(str(SYNC_MS))
    yield started
    delay_ms.unlink()


@pytest.mark.parametrize("reader", [0, -1], ids=["follower", "leader"])
@pytest.mark.parametrize(
    ("name", "control", "later", "expected"),
    [
        ("rejected", "no-cache", (400, {}, b"rejected"), b"rejected"),
        ("changed", "no-cache", (200, FRESH, b"new"), b"new"),
        ("down", "no-cache", (503, {}, b"down"), b"old"),
        ("strict", "max-age=0, must-revalidate", (200, FRESH, b"new"), b"new"),
        ("fresh", "max-age=60", (200, FRESH, b"new"), b"old"),
    ],
)
def test_slow_commit_shares_only_a_reusable_response(api, ports, reader, name, control, later, expected):
    path = f"/slow-commit/{name}/{reader}"
    api.routes[path] = (200, {"Cache-Control": control}, b"old")
    assert call(ports[-1], path).body == b"old"
    api.routes[path] = later
    assert call(ports[reader], path).body == expected
