"""What operators see of a proxied URL: `inspect` leads to its variants, and logs hide its secrets."""

import hashlib
import json
import subprocess

import pytest
from api import FRESH, call, stored, until
from harness.holdfast import under_test

ALL = {"Proxy_Authorization": "Bearer all"}


@pytest.fixture(scope="module")
def nodes(start_for_module):
    grants = {"all": ["*"], "urls": ["api/inspected/hidden"]}
    clients = {
        name: {"token_sha256": [hashlib.sha256(name.encode()).hexdigest()], "read": read}
        for name, read in grants.items()
    }
    settings = {"auth": {"clients": clients}, "logging": {"requests": "on"}}
    return start_for_module({}, proxy={"post_reads": ["/inspected/*"]}, nodes=3, shards=2, **settings)


def why(node, key, token="all"):
    command = [under_test("holdfast"), "inspect", key, "-o", "json", "-e", f"127.0.0.1:{node.client_port}"]
    result = subprocess.run(command, capture_output=True, check=False, env={"HOLDFAST_TOKEN": token})
    return "\n".join(json.loads(result.stdout)["why"])


def test_url_leads_to_its_variants_and_their_requests(api, nodes, port):
    path = "/inspected/user"
    api.routes[path] = api.routes[f"{path}s"] = (200, FRESH, b"{}")
    for team in "abcdef":
        stored(port, path, X_Team=team, User_Agent="planted", **ALL)
    stored(port, path, method="POST", body=b'{"q": 1}', **ALL)
    stored(port, path, Authorization="token planted", **ALL)
    stored(port, f"{path}s", X_Team="planted", **ALL)

    text = why(nodes[0], f"api{path}")
    assert "this URL has 8 variants" in text
    assert all(f"`x-team: {team}`" in text for team in "abcdef")
    assert 'a POST of `{"q": 1}`' in text
    assert "one caller's own credential" in text
    assert "planted" not in text
    assert "nothing is stored" not in text
    variant = text.splitlines()[-1].split("`")[1]
    assert f"a variant of `api{path}`" in why(nodes[0], variant)


def test_variants_need_a_grant(api, nodes, port):
    api.routes["/inspected/hidden"] = (200, FRESH, b"{}")
    stored(port, "/inspected/hidden", X_Team="planted", **ALL)
    assert "planted" in why(nodes[0], "api/inspected/hidden")
    assert "variant" not in why(nodes[0], "api/inspected/hidden", token="urls")


def test_logs_mask_secret_parameters(api, nodes, port):
    api.routes["/logged"] = (503, {}, b"")
    target = "/logged?key=planted&page=2&token=planted"
    assert call(port, target, **ALL).status == 503
    assert call(port, target, Proxy_Authorization="Bearer urls").status == 403

    def lines():
        return [line for node in nodes for line in node.log.read_text().splitlines() if "/logged" in line]

    until(lambda: all(any(kind in line for line in lines()) for kind in ("took_ms", "refused", "a fetch failed")))
    assert all("?key=***&page=2&token=***" in line and "planted" not in line for line in lines())
