"""A stock client needs each of its settings, and `holdfast check` or the client's error names the next one to add."""

import subprocess
import time
from contextlib import suppress

import pytest
from api import call
from caches import SingleNode
from harness.holdfast import under_test
from stock_apis import LIFETIME_SECONDS, S3, Phase
from test_outage import APIS

STEPS = [
    pytest.param(kind, step, id=f"{kind.name}-{words}") for kind in APIS for step, words in enumerate(kind.advice())
]


@pytest.mark.parametrize(("kind", "step"), STEPS)
def test_missing_setting_is_named(stack, tmp_path_factory, kind, step):
    api = kind(stack, tmp_path_factory.mktemp("origin"))
    api.keep_settings(step)
    cache = SingleNode(stack, tmp_path_factory.mktemp("cache"), [api])
    cache.wait_until_ready()
    refusal = ""
    try:
        for _ in range(3):
            api.check(cache, Phase.COLD)
    except Exception as error:
        refusal = repr(error)
    if kind is S3 and "(405)" in refusal:
        # boto3 shows an error's body only in its debug log.
        refusal += call(cache.port(api), "/bucket/first", "PUT").body.decode()
    command = [under_test("holdfast"), "--endpoints", f"127.0.0.1:{cache.node.client_port}", "check"]
    report = subprocess.run(command, capture_output=True, text=True, timeout=60).stdout
    print(report, refusal)
    assert kind.advice()[step] in report + refusal

    if not refusal:
        api.stop()
        time.sleep(LIFETIME_SECONDS)
        with suppress(Exception):
            api.check(cache, Phase.OUTAGE)
            pytest.fail("the client survives without the setting")
