"""Follows an incident on the overview: an upstream fails, the quorum is lost, and the page's node stops.

Usage: incident.py ADMIN_URL NODE_NAME OTHER_NODES_CLIENT_URL. The script prints each fault that it needs, and reads a
line once the fault is injected.
"""

import contextlib
import itertools
import re
import sys
import threading
import time
import urllib.request

from browser import SCREENSHOTS, open_page, screenshot
from playwright.sync_api import expect

url, name, other_node = sys.argv[1:]
POSITIVE = re.compile(r"[1-9]")


def inject(fault: str) -> None:
    print(fault, flush=True)
    sys.stdin.readline()


def read_forever() -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for turn in itertools.count():
        key = "price/eur" if turn % 10 == 0 else f"user/{turn if turn % 25 == 1 else turn % 20}"
        with contextlib.suppress(OSError):
            opener.open(f"{other_node}/v1/kv/{key}", timeout=1).close()
        time.sleep(0.02)


threading.Thread(target=read_forever, daemon=True).start()
with open_page(f"{url}/ui/") as page:
    view, verdict = page.get_by_role("tabpanel"), page.locator("#verdict")
    badge = verdict.locator(".badge")

    def figure(title):
        return view.get_by_role("group", name=title).locator("strong")

    def green_elements():
        return page.evaluate("""() => {
            const probe = document.body.appendChild(document.createElement("i"));
            probe.style.color = "var(--good)";
            const green = getComputedStyle(probe).color;
            probe.remove();
            const colours = (style) => [style.color, style.backgroundColor];
            return [...document.querySelectorAll("body *")]
                .filter((element) => colours(getComputedStyle(element)).includes(green))
                .map((element) => element.textContent);
        }""")

    expect(badge).to_have_text("OK")
    expect(page.get_by_text(f"Served by {name}")).to_be_visible()
    expect(view.get_by_role("rowgroup", name="eu-west").get_by_text("healthy", exact=True)).to_have_count(3)
    expect(view.get_by_role("rowgroup", name="us-east").get_by_text("learner")).to_have_count(2)
    expect(view.get_by_text("the quorum is intact")).to_be_visible()
    expect(view.get_by_text("of 512 MiB")).to_have_count(5)
    expect(view.get_by_role("meter", name="Disk")).to_have_count(5)
    for title in ["Hit ratio", "Reads per second", "Refreshes per second"]:
        expect(figure(title)).to_have_text(POSITIVE)
    expect(view.locator(".u-legend .u-value").last).to_have_text(re.compile(r"\d"))
    assert green_elements()
    if SCREENSHOTS:
        # Lets the charts fill.
        page.wait_for_timeout(50_000)
    screenshot(page, "healthy")

    inject("upstream")
    prices = view.get_by_role("row").filter(has=page.get_by_role("cell", name="prices", exact=True))
    expect(prices).to_contain_text("Bad Gateway")
    expect(prices).to_contain_text(re.compile(r"in 4\d min"))
    expect(verdict).to_contain_text("prices")
    screenshot(page, "overview")

    inject("quorum")
    expect(verdict).to_contain_text("holdfastd recover")
    expect(verdict).to_contain_text("has no leader")
    expect(badge).to_have_text("CRITICAL")
    expect(figure("Reachable voters")).to_have_text("1 of 3")
    expect(view.get_by_text("a quorum needs 2")).to_be_visible()
    survivor = view.get_by_role("row").filter(has=page.get_by_role("cell", name=name, exact=True)).first
    expect(survivor).to_contain_text("no leader")
    assert green_elements() == []
    screenshot(page, "no-quorum")

    page.get_by_role("tab", name="Cluster").click()
    expect(survivor).to_contain_text("no leader")
    expect(badge).to_have_text("CRITICAL")
    assert green_elements() == []
    screenshot(page, "no-quorum-cluster")

    page.get_by_role("tab", name="Keys").click()
    view.get_by_role("button", name="price/eur").click()
    expect(view.locator("pre").first).to_have_text("fetched")

    page.get_by_role("tab", name="Overview").click()
    inject("node")
    expect(badge).to_have_text("UNKNOWN")
    expect(verdict).to_contain_text(f"No status from {name}")
    expect(view).to_have_css("filter", "grayscale(1)")
    screenshot(page, "no-response")
