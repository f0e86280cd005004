"""A reload adds or removes `version: 2` without losing an entry."""

import json
import signal
import subprocess

import pytest
from api import FRESH, call, until
from harness.holdfast import under_test

EXPIRED = {"Cache-Control": "max-age=600, stale-while-revalidate=0", "Age": "600"}
SDK = {"Accept": "application/json", "X_Api_Version": "7", "User_Agent": "sdk/1"}
# The path, the request's headers and the response's.
READS = [
    ("/bare", {}, FRESH),
    ("/sdk", SDK, FRESH),
    ("/unstated", SDK, {}),
    ("/expired", SDK, EXPIRED),
    *(("/varied", SDK | {"Accept_Language": tag}, FRESH | {"Vary": "Accept-Language"}) for tag in ("de", "fr")),
    *(("/account", SDK | {"Stripe_Account": account}, FRESH) for account in "ab"),
    *(("/own", SDK | {"Authorization": f"Bearer {token}"}, FRESH) for token in "ab"),
]


def reload(node, version):
    path, new = (node.data_dir.with_suffix(suffix) for suffix in (".yaml", ".new"))
    before = node.metric("config_reloads_total")
    new.write_text(json.dumps(json.loads(path.read_text()) | {"version": version}))
    new.replace(path)
    node.process.send_signal(signal.SIGHUP)
    until(lambda: node.metric("config_reloads_total") > before)
    assert node.metric("config_reload_failed") == 0


@pytest.mark.parametrize(("first", "second"), [(None, 2), (2, None)], ids=["added", "removed"])
def test_entries_survive_a_reload_and_an_outage(start, own_api, first, second):
    for path, _, headers in [*READS, ("/value", {}, FRESH)]:
        own_api.routes[path] = lambda request, headers=headers: (
            200,
            headers,
            json.dumps(sorted(request.headers.items())).encode(),
        )
    nodes = start(
        {"url": own_api.url},
        version=first,
        nodes=3,
        proxy={"per_caller": True},
        upstreams={"plain": {"http": {"url": own_api.url + "/{1}"}}},
        policies=[{"match": "plain/*", "upstream": "plain"}],
    )

    def read_all(node):
        responses = [(path, call(node.proxy_port, path, **headers)) for path, headers, _ in READS]
        responses.append(("/value", call(node.client_port, "/v1/kv/plain/value")))
        return [(path, response.status, response.body) for path, response in responses]

    expected = read_all(nodes[0])
    assert {status for _, status, _ in expected} == {200}
    for node in nodes:
        until(lambda node=node: node.metric("memory_entries") >= len(expected))
    own_api.close()

    for version in (second, first):
        for reloaded in nodes:
            reload(reloaded, version)
            for node in nodes:
                assert read_all(node) == expected, f"{node.name}, after {reloaded.name} got version {version}"


def test_pattern_that_version_2_refuses_is_a_warning_without_it(start, own_api):
    (node,) = start({"url": own_api.url}, proxy={"bypass": ["/codes/.*"]})
    until(lambda: "/codes/.*" in node.log.read_text())
    command = [under_test(), "check-config", node.data_dir.with_suffix(".yaml")]
    checked = subprocess.run(command, capture_output=True, text=True, check=True)
    (warning,) = (line for line in checked.stderr.splitlines() if line.startswith("warning: "))
    assert "/codes/.*" in warning and "version: 2" in warning
