"""Consul's blocking queries wait through a proxy that has no settings, and return a change at the origin."""

import programs
import pytest
from caches import Cluster
from real_apis import Consul


@pytest.mark.parametrize("wait", [None, "5s", "1s"])
def test_blocking_query_sees_a_change(stack, tmp_path_factory, wait):
    consul = Consul(stack, tmp_path_factory.mktemp("origin"))
    consul.keep_settings(0)
    cache = Cluster(stack, tmp_path_factory.mktemp("cache"), [consul])
    cache.wait_until_ready()
    # The second watch meets what the proxy has learned from the first.
    for key in ("first", "second"):
        values = programs.in_new_process(programs.consul_watch, cache.url(consul), consul.url, key, wait)
        assert values[-1] == "new"
        assert wait or values == ["new"]
