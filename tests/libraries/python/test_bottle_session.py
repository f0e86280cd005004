"""bottle-session, which keeps each session in a hash with an expiry."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from http.cookies import SimpleCookie
from wsgiref.util import setup_testing_defaults

import bottle
import pytest
from bottle_session import SessionPlugin


@pytest.fixture
def visit(port):
    """Returns a function that requests a path, and returns the session's ID and content."""
    app = bottle.Bottle()
    app.config["catchall"] = False
    plugin = app.install(SessionPlugin(host="127.0.0.1", port=port, cookie_name="id", cookie_lifetime=600))

    @app.get("/<action>")
    @app.get("/<action>/<name>")
    def act(session, action, name=None):
        if action == "set":
            session[name] = f"värde {name}"
            assert name in session
            assert session[name] == f"värde {name}"
        elif action == "unset":
            del session[name]
        elif action == "login":
            session.regenerate()
        elif action == "logout":
            session.destroy()
        return json.dumps(dict(session.items()))

    def visit(path, session_id=""):
        environment = {"PATH_INFO": path, "HTTP_COOKIE": f"id={session_id}"}
        setup_testing_defaults(environment)
        headers = {}
        body = b"".join(app(environment, lambda _status, sent, _error=None: headers.update(sent)))
        return SimpleCookie(headers["Set-Cookie"])["id"].value, json.loads(body)

    yield visit
    plugin.connection_pool.disconnect()


def key_of(session_id):
    return f"session:{uuid.UUID(session_id)}"


def test_session_survives_a_new_id_and_ends_at_logout(visit, client):
    guest, _ = visit("/set/cart")
    user, content = visit("/login", guest)
    assert content == {"cart": "värde cart"}
    assert client.type(key_of(user)) == b"hash"
    assert 0 < client.ttl(key_of(user)) <= 600
    assert not client.exists(key_of(guest))
    visit("/set/name", user)
    assert visit("/unset/cart", user) == (user, {"name": "värde name"})
    visit("/logout", user)
    assert not client.exists(key_of(user))


def test_concurrent_requests_keep_each_others_attributes(visit):
    session_id, _ = visit("/set/first")
    names = [f"name{number}" for number in range(40)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: visit(f"/set/{name}", session_id), names))
    assert set(visit("/show", session_id)[1]) == {"first", *names}
