"""With default settings, a node without a leader caches what it fetches, and hands it over when it is reconnected."""

from contextlib import contextmanager

import pytest
from api import call, until
from regions import Document, cached, leader_last, two_regions

DOWN = (503, {}, b"down")


@pytest.fixture(scope="module")
def regions(tmp_path_factory):
    with two_regions(tmp_path_factory.mktemp("cluster"), voters=3) as started:
        yield started


@contextmanager
def cut_off(regions, node):
    """Isolates a node, and yields the others once it has lost its leader."""
    with regions.network.isolated(node):
        until(lambda: not node.metric("has_leader"))
        yield [other for other in regions.nodes if other != node]
    leader_last(regions.nodes)


@pytest.mark.parametrize("role", ["learner", "follower"])
def test_responses_are_reused_and_handed_over(regions, role):
    node = regions.far if role == "learner" else leader_last(regions.voters)[0]
    path, checked = f"/{role}/fresh", f"/{role}/checked"
    regions.serve(path, Document())
    regions.serve(checked, Document({"Cache-Control": "no-cache"}))
    with cut_off(regions, node) as others:
        assert {call(node.proxy_port, target).body for target in [path, checked] * 5} == {b"first"}
        assert (len(regions.reads(path)), len(regions.reads(checked))) == (1, 5)
        regions.serve(path, DOWN)
        regions.serve(checked, DOWN)
        assert [call(node.proxy_port, target).body for target in (path, checked)] == [b"first"] * 2
        assert not any(cached(other, path) for other in others)
    until(lambda: all(cached(other, path) for other in others))
    for reader in regions.nodes:
        response = call(reader.proxy_port, path)
        assert response.body == b"first"
        assert "detail=FRESH" in response.headers["Cache-Status"]
    assert len(regions.reads(path)) == 1


def test_own_write_is_read_and_cached(regions):
    node = regions.far
    # One response is stored before the cut, and one during it.
    early, late = "/early", "/late"
    regions.serve(early, Document())
    regions.serve(late, Document())
    call(node.proxy_port, early)
    until(lambda: all(cached(reader, early) for reader in regions.nodes))
    with cut_off(regions, node):
        for target in (early, late):
            assert call(node.proxy_port, target).body == b"first"
            assert call(node.proxy_port, target, "PUT", b"second").status == 200
            assert [call(node.proxy_port, target).body for _ in range(3)] == [b"second"] * 3
            assert len(regions.reads(target)) == 2
    assert [call(node.proxy_port, target).body for target in (early, late)] == [b"second"] * 2
    until(lambda: all(call(reader.proxy_port, early).body == b"second" for reader in regions.nodes))
    assert {call(reader.proxy_port, late).body for reader in regions.nodes} == {b"second"}


def test_handover_undoes_no_write(regions):
    node = leader_last(regions.voters)[0]
    targets = own, unread, reread, untouched = ["/own", "/unread", "/reread", "/untouched"]
    for target in targets:
        regions.serve(target, Document())
    with cut_off(regions, node) as others:
        assert {call(node.proxy_port, target).body for target in targets} == {b"first"}
        for writer, target in [(node, own), (others[0], unread), (others[0], reread)]:
            assert call(writer.proxy_port, target, "PUT", b"second").status == 200
        assert call(others[0].proxy_port, reread).body == b"second"
    until(lambda: all(cached(other, untouched) for other in others))
    for target in (own, unread, reread):
        assert [call(reader.proxy_port, target).body for reader in [*others, node]] == [b"second"] * 4


def test_lagging_region_undoes_no_write_of_the_cut(regions):
    far, home = regions.far, leader_last(regions.voters)[-1]
    regions.serve_lagging("/lagging")
    call(home.proxy_port, "/lagging")
    until(lambda: cached(far, "/lagging"))
    with cut_off(regions, far):
        assert call(far.proxy_port, "/lagging", "PUT", b"second").status == 200
    until(lambda: cached(home, "/lagging") != b"first")
    assert [call(node.proxy_port, "/lagging").body for node in (home, far)] == [b"second"] * 2


def test_node_that_was_cut_off_fetches_no_lagging_response(regions):
    far, home = regions.far, leader_last(regions.voters)[-1]
    path = "/lagging/missed"
    regions.serve_lagging(path)
    call(home.proxy_port, path)
    until(lambda: cached(far, path))
    with cut_off(regions, far):
        # A write fails only once the node knows that it is cut off.
        assert call(far.client_port, "/v1/kv/probe", "PUT", b"x").status == 503
        assert call(home.proxy_port, path, "PUT", b"second").status == 200
    until(lambda: cached(far, path) != b"first")
    assert [call(node.proxy_port, path).body for node in (far, home)] == [b"second"] * 2
