"""Shows which responses of the proxy `api` would not survive an outage. Usage: protection.py ADMIN_URL PROXY_URL."""

import sys
from urllib.request import ProxyHandler, build_opener

from browser import open_page, screenshot
from playwright.sync_api import expect

KEPT = "/" + "kept" * 60

url, proxy_url = sys.argv[1:]

with open_page(f"{url}/ui/") as page:
    proxy = page.get_by_role("region", name="Outage protection").get_by_role("group", name="Proxy api")
    expect(proxy).to_contain_text("no responses yet")
    for path in (KEPT, KEPT, KEPT, "/unstored"):
        build_opener(ProxyHandler({})).open(proxy_url + path).close()
    expect(proxy).to_contain_text("50% of recent responses on all nodes (2 of 4) would not survive an outage.")
    expect(proxy.locator("tbody tr")).to_contain_text(["no-store", "Nothing was stored"])
    expect(proxy.locator("bdi")).to_have_text(["api/unstored", f"api{KEPT}"])
    for table in page.locator(".wide:has(bdi)").all():
        assert table.evaluate("table => table.scrollWidth <= table.clientWidth"), "a long URL widens its table"
    expect(proxy.locator("code")).to_have_text("fallback: all")
    screenshot(page, "protection")
