"""A slow commit hands a response over before it is stored. Later reads share it only if it may be reused."""

import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from api import FRESH, call

SLOW_DISK = Path(__file__).parents[1] / "src/slow_disk.c"
SYNC_MS = 200


@contextmanager
def slow_cluster(start, directory, http, **proxy):
    library = directory / "slow_disk.so"
    delay_ms = directory / "delay_ms"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, SLOW_DISK, "-ldl"], check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        patch.setenv("SLOW_DISK_FILE", str(delay_ms))
        started = start(http, nodes=3, proxy=proxy, policy_defaults={"soft_timeout": "20ms"})
    delay_ms.write_text(str(SYNC_MS))
    yield started
    delay_ms.unlink()


@pytest.fixture(scope="module")
def nodes(start_for_module, tmp_path_factory):
    with slow_cluster(start_for_module, tmp_path_factory.mktemp("slow_disk"), {}, fallback="all") as started:
        yield started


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


def test_follower_revalidates_the_fill_that_it_has_fetched(start, api, tmp_path):
    path = "/slow-commit/own"
    with slow_cluster(start, tmp_path, {"url": api.url}) as (follower, *_):
        # After an unshareable response, the follower calls the origin itself.
        api.routes[path] = (200, {"Cache-Control": "private"}, b"unshared")
        assert call(follower.proxy_port, path).body == b"unshared"
        api.routes[path] = (200, FRESH | {"ETag": '"good"'}, b"good")
        assert call(follower.proxy_port, path).body == b"good"
        assert call(follower.proxy_port, path, Cache_Control="max-age=0").body == b"good"
    assert api.seen(path)[-1].headers["If-None-Match"] == '"good"'
