"""Shows what the cache saves the upstream `users`, after four reads of one key. Usage: savings.py ADMIN_URL KEY."""

import sys

from browser import open_page, screenshot
from playwright.sync_api import expect

url, key = sys.argv[1:]

with open_page(f"{url}/ui/") as page:
    users = page.get_by_role("region", name="Calls saved").get_by_role("group", name="Upstream users")
    expect(users).to_contain_text("4 reads, 1 calls, 3 saved (75%)")
    expect(users).to_contain_text("Fetches: 1 miss (100%)")
    expect(users.locator("tbody td").first).to_have_text(key)
    expect(users.locator("img")).to_have_count(0)
    screenshot(page, "savings")
