"""Shows the lifetime that ten equal responses suggest. Usage: lifetimes.py ADMIN_URL PROXY_URL."""

import sys

from browser import open_page, screenshot
from playwright.sync_api import expect

url, proxy = sys.argv[1:]

with open_page(f"{url}/ui/") as page:
    for _ in range(10):
        assert page.request.get(f"{proxy}/countries?tag=&lt;b&gt;&key=secret").ok
    api = page.get_by_role("region", name="Calls saved").get_by_role("group", name="Upstream api")
    table = api.get_by_role("table").filter(has_text="Endpoints that rarely change")
    expect(table.locator("tbody td")).to_have_text(["api/countries?tag=&lt;b&gt;&key=***", "10", "ttl: 60s", "9", "0"])
    screenshot(page, "lifetimes")
