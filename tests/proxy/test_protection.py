"""Operators learn before an outage which responses would not survive it, and what helps."""

import json
import subprocess

from api import FRESH, call
from harness.holdfast import under_test

# By cause: the origin's headers, the caller's headers, and the setting that helps.
UNPROTECTED = {
    "revalidate": ({"Cache-Control": "public, max-age=600, s-maxage=600"}, {}, "fallback: public"),
    "no_store": ({"Cache-Control": "no-store"}, {}, "fallback: all"),
    "cookie": (FRESH | {"Set-Cookie": "session=1"}, {}, "fallback: all"),
    "credential": (FRESH, {"Authorization": "Bearer own"}, "per_caller: true"),
}
# A response whose commit outlasts `soft_timeout` is handed over unstored, and counts as unprotected.
AWAIT_COMMITS = {"soft_timeout": "10s"}


def holdfast(node, *arguments):
    """Returns the output of a command, which must exit with 0."""
    command = [under_test("holdfast"), "--endpoints", f"127.0.0.1:{node.client_port}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_every_node_reports_the_causes_of_all_nodes(start, own_api):
    nodes = start({"url": own_api.url}, policy_defaults=AWAIT_COMMITS, nodes=3)
    own_api.routes["/kept"] = (200, FRESH, b"{}")
    for cause, (headers, sent, _) in UNPROTECTED.items():
        own_api.routes[f"/{cause}"] = (200, headers, b"{}")
        assert [call(node.proxy_port, f"/{cause}", **sent).status for node in nodes] == [200] * 3
    assert [call(nodes[0].proxy_port, "/kept").status for _ in range(4)] == [200] * 4

    for node in nodes:
        [proxy] = json.loads(holdfast(node, "upstream", "show", "api", "-o", "json"))["proxies"]
        assert (proxy["name"], proxy["unprotected"], proxy["responses"]) == ("api", 12, 16)
        assert {it["cause"]: it["responses"] for it in proxy["causes"]} == dict.fromkeys(UNPROTECTED, 3)
        [upstream] = json.loads(call(node.client_port, "/v1/upstreams").body)["upstreams"]
        assert upstream["proxies"][0]["causes"] == proxy["causes"]

        shown, checked = holdfast(node, "upstream", "show", "api"), holdfast(node, "check")
        assert checked.startswith("OK ")
        for text in (shown, checked):
            assert "75% of recent responses (12 of 16) would not survive an outage" in text
            for cause, (_, _, setting) in UNPROTECTED.items():
                [line] = [line for line in text.splitlines() if f"18% {cause}:" in line]
                assert f"`{setting}`" in line

        for cause, (_, _, setting) in UNPROTECTED.items():
            labels = f'proxy="api",unprotected="{cause}",setting="{setting.replace(" ", "")}"'
            assert node.metric("proxy_responses_total", labels) == 1
    assert [node.metric("proxy_responses_total", 'unprotected="none"') for node in nodes] == [4, 0, 0]


def test_check_omits_a_proxy_whose_responses_survive(start, own_api):
    [node] = start({"url": own_api.url}, policy_defaults=AWAIT_COMMITS)
    own_api.routes["/kept"] = (200, FRESH, b"{}")
    assert "no responses yet" in holdfast(node, "upstream", "show", "api")
    assert [call(node.proxy_port, "/kept").status for _ in range(2)] == [200] * 2
    assert "0% of recent responses (0 of 2)" in holdfast(node, "upstream", "show", "api")
    assert len(holdfast(node, "check").splitlines()) == 1
    assert json.loads(holdfast(node, "check", "-o", "json")) == {"status": "OK", "findings": []}
