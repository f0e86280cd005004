"""Starts clusters whose proxy `api` is in front of a scripted origin. HOLDFAST_BIN names the directory of holdfastd."""

import threading
from contextlib import ExitStack, closing, contextmanager

import pytest
from api import SERVICE_KEY, Api, until
from harness.holdfast import cluster, under_test

# Tests provoke failures, and share a busy machine.
UPSTREAM = {"breaker": "off", "fetch_timeout": "20s"}


@contextmanager
def _proxied(directory, http, *, upstream=None, proxy=None, nodes=1, shards=1, **config):
    config["upstreams"] = {"api": {"http": http} | UPSTREAM | (upstream or {})} | config.get("upstreams", {})
    config["proxies"] = {"api": {"upstream": "api", "allow_writes": True} | (proxy or {})}
    config["policy_defaults"] = {"hard_timeout": "20s"} | config.get("policy_defaults", {})
    with cluster(under_test(), directory, config, nodes=nodes, shards=shards) as started:
        until(lambda: all(node.metric("feature_level") > 1 for node in started))
        # Tests rely on which node leads.
        until(lambda: sum(node.metric("is_leader") == 1 for node in started) == shards)
        yield sorted(started, key=lambda node: node.metric("is_leader"))


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def start(tmp_path, stack):
    """Starts a cluster for one test, and returns its nodes with the leader last."""
    return lambda http, **settings: stack.enter_context(_proxied(tmp_path, http, **settings))


@pytest.fixture
def own_api(stack):
    return stack.enter_context(closing(Api()))


@pytest.fixture
def hang(stack):
    """A route that holds every request until the test has ended."""
    ended = threading.Event()
    stack.callback(ended.set)
    return lambda _: ended.wait() and None


@pytest.fixture(scope="session")
def api():
    with closing(Api()) as origin:
        yield origin


@pytest.fixture(scope="module")
def start_for_module(api, tmp_path_factory):
    """Starts a cluster in front of `api` for one file's tests, which redefine `nodes` with it."""
    with ExitStack() as opened:
        directory = tmp_path_factory.mktemp("cluster")
        yield lambda http, **settings: opened.enter_context(_proxied(directory, {"url": api.url} | http, **settings))


@pytest.fixture(scope="session")
def nodes(api, tmp_path_factory):
    """Three nodes with two shards. Tests share them, so each uses paths of its own."""
    http = {"url": f"{api.url}/v1", "headers": {"authorization": SERVICE_KEY}, "fail_if": ["/error"]}
    policies = [
        {"match": "api/kept", "stale_if_error": "1h"},
        {"match": "api/forced/*", "origin": "ignore"},
        {"match": "api/guarded", "on_not_found": "keep_old"},
    ]
    settings = {
        "proxy": {"credential_headers": ["x-tenant"], "credential_parameters": ["key"]},
        "policies": policies,
        "nodes": 3,
        "shards": 2,
    }
    with _proxied(tmp_path_factory.mktemp("cluster"), http, **settings) as started:
        yield started


@pytest.fixture
def ports(nodes):
    return [node.proxy_port for node in nodes]


@pytest.fixture
def port(ports):
    """The proxy of a node that leads no shard."""
    return ports[0]
