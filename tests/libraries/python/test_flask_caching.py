"""Flask-Caching and cachelib."""

import itertools

import pytest
from flask import Flask
from flask_caching import Cache


@pytest.fixture
def app():
    app = Flask(__name__)
    with app.app_context():
        yield app


@pytest.fixture
def cache(app, port):
    return Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_HOST": "127.0.0.1", "CACHE_REDIS_PORT": port})


def test_set_add_and_delete(cache):
    assert cache.add("user", {"name": "Ada"})
    assert not cache.add("user", "other")
    assert cache.get("user") == {"name": "Ada"}
    assert cache.set("user", "other")
    assert cache.get("user") == "other"
    assert cache.delete("user")
    assert not cache.has("user")


def test_batches(cache):
    assert cache.set_many({"a": 1, "b": [2]}) == ["a", "b"]
    assert cache.get_many("a", "missing", "b") == [1, None, [2]]
    cache.delete_many("a", "b")
    assert cache.get_many("a", "b") == [None, None]


def test_counters(cache):
    assert cache.cache.inc("visits", 5) == 5
    assert cache.cache.dec("visits") == 4


def test_cached_view_runs_once(app, cache):
    calls = itertools.count()

    @app.route("/")
    @cache.cached()
    def index():
        return str(next(calls))

    assert [app.test_client().get("/").text for _ in range(3)] == ["0"] * 3


def test_memoized_function_runs_again_after_deletion(cache):
    calls = itertools.count()

    @cache.memoize()
    def load(name):
        return name, next(calls)

    assert [load("a"), load("a"), load("b")] == [("a", 0), ("a", 0), ("b", 1)]
    cache.delete_memoized(load)
    assert load("a") == ("a", 2)


def test_clear_removes_its_prefix(cache, client):
    client.set("outside flask", "kept")
    cache.set("cleared", "value")
    assert cache.clear()
    assert cache.get("cleared") is None
    assert client.get("outside flask") == b"kept"
