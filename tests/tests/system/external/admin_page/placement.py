"""Reads the placement of a cluster with three voters per shard. Usage: placement.py ADMIN_URL NODES SHARDS."""

import sys

from browser import open_page, screenshot
from playwright.sync_api import Route, expect

url, nodes, shards = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
MARKUP = "<img src=x onerror=document.title='owned'>"


def add_trouble(route: Route) -> None:
    """Adds what a quiet cluster does not report, with markup wherever a node supplies the text."""
    overview = route.fetch().json()
    cluster = overview["cluster"]
    for shard in cluster["per_shard"]:
        shard["move"] = None
    shard = cluster["per_shard"][1]
    spare = next(node["name"] for node in cluster["nodes"] if node["name"] != shard["voters"][0])
    shard["move"] = {
        "to": [spare],
        "from": shard["voters"][:1],
        "step": "copying",
        "received_bytes": 3 << 19,
        "entries_behind": 1200,
        "obstacle": MARKUP,
    }
    cluster["placement"] |= {
        "paused": True,
        "limiting_node": MARKUP,
        "capacity_bytes": 2 << 30,
        "zone_risks": [{"region": "eu-west", "zone": MARKUP, "shards": [1, 2]}],
    }
    route.fulfill(json=overview)


with open_page(f"{url}/ui/") as page:
    section = page.get_by_role("region", name="Placement")
    expect(section).to_contain_text("Each shard has 3 voters.")
    matrix = section.get_by_role("group", name="Shards by node")
    expect(matrix.locator("th")).to_have_count(2 + nodes)
    expect(matrix.get_by_text("♛ leader")).to_have_count(shards)
    expect(matrix.get_by_text("voter", exact=True)).to_have_count(nodes - 1 + 2 * (shards - 1))
    moves = section.get_by_role("group", name="Moves")
    expect(moves).to_have_count(0)

    page.route("**/v1/overview", add_trouble)
    for text in ("copying", "1.5 MiB of about", "1,200 entries behind", MARKUP):
        expect(moves).to_contain_text(text)
    expect(matrix.get_by_text("arriving")).to_have_count(1)
    expect(matrix.get_by_text("leaving")).to_have_count(1)
    expect(section).to_contain_text(f"Moves are paused. The capacity is 2 GiB, limited by {MARKUP}.")
    expect(section).to_contain_text(f"Losing zone {MARKUP} in eu-west would stop shards 1, 2.")
    expect(section.locator("img")).to_have_count(0)
    screenshot(page, "placement")
    page.unroute_all(behavior="ignoreErrors")
