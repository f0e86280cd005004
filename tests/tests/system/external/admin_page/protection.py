"""Shows which responses of the proxy `api` would not survive an outage. Usage: protection.py ADMIN_URL PROXY_URL."""

import sys
from urllib.request import ProxyHandler, build_opener

from browser import open_page, screenshot
from playwright.sync_api import expect

url, proxy_url = sys.argv[1:]

with open_page(f"{url}/ui/") as page:
    proxy = page.get_by_role("region", name="Outage protection").get_by_role("group", name="Proxy api")
    expect(proxy).to_contain_text("no responses yet")
    for path in ("/kept", "/kept", "/kept", "/unstored"):
        build_opener(ProxyHandler({})).open(proxy_url + path).close()
    expect(proxy).to_contain_text("25% of recent responses on all nodes (1 of 4) would not survive an outage.")
    expect(proxy.locator("tbody tr")).to_have_count(1)
    expect(proxy.locator("tbody tr")).to_contain_text("no-store")
    expect(proxy.locator("code")).to_have_text("fallback: all")
    screenshot(page, "protection")
