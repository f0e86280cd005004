"""Real servers' stock clients work through the guide's file as they do directly, and `check` names what they lack."""

import re
import traceback

import pytest
from api import until
from guide_cluster import ALLOW_WRITES, HOST, GuideCluster
from servers.django_rest import DjangoRest
from servers.meili import Meilisearch
from servers.node import Oidc, SocketIo, Tus

SERVERS = [Meilisearch, DjangoRest, Oidc, Tus, SocketIo]
STEPS = [
    pytest.param(kind, step, id=f"{kind.name}-{step}") for kind in SERVERS for step in range(len(kind.outage_settings))
]
each_server = pytest.mark.parametrize("kind", SERVERS, ids=lambda kind: kind.name)


def describe(failure):
    """Returns the messages of an error and of its cause."""
    return "".join(traceback.format_exception(failure.value, limit=0))


@each_server
def test_results_equal_those_at_the_origin(stack, tmp_path, kind):
    server = kind(stack, tmp_path)
    assert server.exercise(server.url) == kind.expected
    # The settings for outages must not change a result either.
    for settings in [[], kind.outage_settings] if kind.outage_settings else [[]]:
        server = kind(stack, tmp_path)
        cache = GuideCluster(stack, tmp_path, server.url, [ALLOW_WRITES, *settings])
        assert server.exercise(cache.base_url) == kind.expected | kind.differences
        assert cache.count_requests() > len(kind.expected)


@each_server
def test_check_names_allow_writes(stack, tmp_path, kind):
    server = kind(stack, tmp_path)
    cache = GuideCluster(stack, tmp_path, server.url, kind.outage_settings)
    with pytest.raises(Exception) as failure:
        server.exercise(cache.base_url)
    assert re.search(r"\b405\b", describe(failure))
    assert ALLOW_WRITES.words in cache.advice()


@pytest.mark.parametrize(("kind", "step"), STEPS)
def test_check_names_the_next_setting_that_an_outage_needs(stack, tmp_path, kind, step):
    server = kind(stack, tmp_path)
    server.populate(server.url)
    cache = GuideCluster(stack, tmp_path, server.url, [ALLOW_WRITES, *kind.outage_settings[:step]])
    for _ in range(3):
        assert server.read(cache.base_url) == kind.stored
    # Nodes search bodies for links in the background.
    until(lambda: kind.outage_settings[step].words in cache.advice())
    server.stop()
    with pytest.raises(Exception) as failure:
        server.read(cache.base_url)
    # The proxy had nothing to serve, or the client went past it.
    assert re.search("502 Server Error|Connection refused|ECONNREFUSED", describe(failure))


@each_server
def test_reads_survive_an_outage_and_a_restart(stack, tmp_path, kind):
    server = kind(stack, tmp_path)
    server.populate(server.url)
    cache = GuideCluster(stack, tmp_path, server.url, [ALLOW_WRITES, *kind.outage_settings])
    for url in (server.url, cache.base_url, cache.base_url):
        assert server.read(url) == kind.stored
    server.stop()
    assert server.read(cache.base_url) == kind.stored
    cache.restart()
    assert server.read(cache.base_url) == kind.stored
    assert cache.count_requests("stale") == cache.count_requests() > 0


def test_check_advises_keeping_the_name_of_an_issuer(stack, tmp_path):
    server = Oidc(stack, tmp_path)
    cache = GuideCluster(stack, tmp_path, server.url, Oidc.outage_settings)
    assert server.run_client("discover", cache.base_url) == Oidc.differences["discovery by the issuer"]
    until(lambda: "keep the origin's name" in cache.advice())
    assert HOST.words not in cache.advice()


def test_check_advises_nothing_for_a_socket_io_session(stack, tmp_path):
    server = SocketIo(stack, tmp_path)
    cache = GuideCluster(stack, tmp_path, server.url, [ALLOW_WRITES])
    server.exercise(cache.base_url)
    advice = cache.advice()
    assert advice.startswith("OK") and "NOTE" not in advice
