"""Which region's endpoint a read calls: the leader's, the caller's, or the one that has taken a write."""

import pytest
from api import FRESH, call, until
from regions import FAR, HOME, Document, cached, leader_last, two_regions


@pytest.fixture(scope="module")
def from_leader(tmp_path_factory):
    with two_regions(tmp_path_factory.mktemp("cluster"), voters=3) as regions:
        yield regions


@pytest.fixture(scope="module")
def from_region(tmp_path_factory):
    with two_regions(tmp_path_factory.mktemp("cluster"), voters=3, upstream={"fetch_from": "region"}) as regions:
        yield regions


@pytest.fixture(params=["from_leader", "from_region"])
def regions(request):
    return request.getfixturevalue(request.param)


def test_far_miss_calls_the_leaders_region_by_default(from_leader):
    from_leader.serve("/miss", Document())
    assert call(from_leader.far.proxy_port, "/miss").body == b"first"
    until(lambda: all(cached(voter, "/miss") for voter in from_leader.voters))
    assert [call(node.proxy_port, "/miss").body for node in from_leader.nodes] == [b"first"] * 4
    assert from_leader.reads("/miss") == [HOME]


@pytest.mark.parametrize("control", ["no-store", "no-cache"])
def test_unreusable_response_is_fetched_in_the_callers_region(from_leader, control):
    path = f"/{control}"
    for region, endpoint in from_leader.endpoints.items():
        endpoint.routes[path] = (200, {"Cache-Control": control}, region.encode())
    # The first response shows that it cannot be reused.
    call(from_leader.far.proxy_port, path)
    for _ in range(3):
        assert call(from_leader.far.proxy_port, path).body.decode() == FAR
    for voter in from_leader.voters:
        assert call(voter.proxy_port, path).body.decode() == HOME
    assert len(from_leader.reads(path)) == 7


def test_regional_miss_serves_all_regions(from_region):
    paths = [f"/regional/{number}" for number in range(5)]
    for path in paths:
        from_region.serve(path, (200, FRESH, path.encode()))
        assert [call(from_region.far.proxy_port, path).body for _ in range(2)] == [path.encode()] * 2
    until(lambda: all(cached(voter, path) for voter in from_region.voters for path in paths))
    for path in paths:
        assert {call(voter.proxy_port, path).body for voter in from_region.voters} == {path.encode()}
        assert from_region.reads(path) == [FAR]


def test_home_miss_serves_the_far_region(from_region):
    from_region.serve("/home", Document())
    assert [call(voter.proxy_port, "/home").body for voter in from_region.voters] == [b"first"] * 3
    assert cached(from_region.far, "/home") == call(from_region.far.proxy_port, "/home").body == b"first"
    assert from_region.reads("/home") == [HOME]


@pytest.mark.parametrize(
    "upstream",
    [
        {"fetch_from": "region", "rate_limit": "100/s"},
        {"fetch_from": "region", "max_concurrent": 8},
    ],
    ids=["rate_limit", "max_concurrent"],
)
def test_settings_that_keep_misses_in_the_leaders_region(tmp_path, upstream):
    with two_regions(tmp_path, upstream=upstream) as regions:
        regions.serve("/a", Document())
        assert [call(regions.far.proxy_port, f"/a?{number}").body for number in range(3)] == [b"first"] * 3
        assert regions.reads("/a") == [HOME] * 3


@pytest.mark.parametrize("writer_reads_first", [True, False], ids=["writer_first", "writer_last"])
@pytest.mark.parametrize("region", [HOME, FAR])
def test_reads_follow_a_write_to_its_region(regions, region, writer_reads_first):
    path = f"/lagging/{region}/{writer_reads_first}"
    regions.serve_lagging(path)
    nodes = [*leader_last(regions.voters), regions.far]
    writer = regions.far if region == FAR else nodes[0]
    assert {call(node.proxy_port, path).body for node in nodes} == {b"first"}
    assert call(writer.proxy_port, path, "PUT", b"second").status == 200
    assert [name for name, api in regions.endpoints.items() if api.routes[path].body == b"second"] == [region]
    readers = nodes if (writer == nodes[0]) == writer_reads_first else nodes[::-1]
    assert [call(node.proxy_port, path).body for node in readers] == [b"second"] * 4
    # Each node misses a query of its own.
    assert [call(node.proxy_port, f"{path}?{node.name}").body for node in readers] == [b"second"] * 4


@pytest.mark.parametrize("region", [HOME, FAR])
@pytest.mark.parametrize("control", ["no-store", "no-cache"])
def test_writers_region_reads_its_unreusable_write(from_leader, control, region):
    regions, path = from_leader, f"/lagging/{control}/{region}"
    regions.serve_lagging(path, {"Cache-Control": control})
    local = [regions.far] if region == FAR else regions.voters
    assert {call(node.proxy_port, path).body for node in regions.nodes * 2} == {b"first"}
    assert call(local[0].proxy_port, path, "PUT", b"second").status == 200
    # Another region may still get the old response from its own endpoint, as it does without a proxy.
    bodies = [(node, call(node.proxy_port, path).body) for node in regions.nodes * 2]
    assert {body for node, body in bodies if node in local} == {b"second"}


def test_last_write_decides_the_region(regions):
    regions.serve_lagging("/alternating")
    for number, writer in enumerate([regions.far, regions.voters[0]] * 2):
        body = b"%d" % number
        assert call(writer.proxy_port, "/alternating", "PUT", body).status == 200
        assert [call(node.proxy_port, "/alternating").body for node in regions.nodes] == [body] * 4


def test_write_leaves_other_paths_in_their_region(regions):
    regions.serve_lagging("/written")
    regions.serve_lagging("/written-not")
    assert call(regions.far.proxy_port, "/written", "PUT", b"second").status == 200
    assert call(regions.voters[0].proxy_port, "/written-not").body == b"first"
    assert regions.reads("/written-not") == [HOME]


def test_far_write_is_visible_on_the_voters_when_it_returns(regions):
    regions.serve("/far-write", Document())
    for number, reader in enumerate(regions.voters * 2):
        body = b"%d" % number
        call(reader.proxy_port, "/far-write")
        assert call(regions.far.proxy_port, "/far-write", "PUT", body).status == 200
        assert call(reader.proxy_port, "/far-write").body == body
