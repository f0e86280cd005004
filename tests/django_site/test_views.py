"""Cached functions that a view calls, under gunicorn."""

import json
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import holdfast
import pytest
import servers
from harness.process import request
from servers import until

GERMAN = {"language": "de", "zone": "Europe/Berlin", "prefix": "/de/", "tenant": "acme"}
JAPANESE = {"language": "ja", "zone": "Asia/Tokyo", "prefix": "/ja/", "tenant": "kaisha"}
POOL_SIZE = 2


@pytest.fixture(scope="module", params=["wsgi", "asgi"])
def port(request, tmp_path_factory):
    with servers.gunicorn(request.param, tmp_path_factory.mktemp("gunicorn")) as port:
        yield port


def get(port, path, state):
    status, body = request(port, "GET", f"{path}?{urlencode(state)}")
    assert status == 200, body
    return json.loads(body)


def refresh(client, port, view, key, state):
    """Returns the stale result, the view's response, and the result of the refresh that the view started."""
    client.invalidate(key)
    stale = client.get(key)
    assert stale.state is holdfast.State.STALE

    # A request starts no refresh while the worker is still ending the key's previous one.
    responses = []

    def is_refreshed():
        responses.append(get(port, f"/{view}/{key}", state))
        return client.get(key).value != stale.value

    until("the result is refreshed", is_refreshed)
    return json.loads(stale.value), responses[0], json.loads(client.get(key).value)


@pytest.mark.parametrize("view", ["sync", "async"])
def test_refresh_has_the_state_of_its_request(client, port, view, key):
    for state in (GERMAN, JAPANESE):
        own_key = key + state["language"]
        client.set(own_key, "{}", ttl=600, stale_while_revalidate=600)
        stale, response, refreshed = refresh(client, port, view, own_key, state)
        assert refreshed.pop("run")
        assert refreshed == state
        # Under WSGI, an async view's short-lived loop refreshes in the foreground.
        assert view == "async" or response == stale


@pytest.mark.parametrize("view", ["sync", "async"])
def test_refresh_returns_its_connection_to_the_pool(client, port, view, key):
    client.set(key, "{}", ttl=600, stale_while_revalidate=600)
    for _ in range(2 * POOL_SIZE):
        refresh(client, port, view, key, GERMAN)
        assert get(port, "/uncached", JAPANESE)["language"] == "ja"


@pytest.mark.parametrize("view", ["sync", "async", "row"])
def test_http404_is_a_404_every_time(port, view, key):
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: request(port, "GET", f"/deleted/{view}/{key}")[0], range(20))) == {404}


@pytest.mark.parametrize("view", ["sync", "async", "row"])
def test_http404_removes_the_old_result(client, port, view, key):
    client.set(key, "{}", ttl=0.001, stale_while_revalidate=600, stale_if_error=600)
    assert client.get(key).value == b"{}"
    until("the view returns 404", lambda: request(port, "GET", f"/deleted/{view}/{key}")[0] == 404)
    until("the old result is gone", lambda: client.get(key).value is None)
