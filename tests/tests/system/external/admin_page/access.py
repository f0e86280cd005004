"""Uses the page without credentials, as a reader and as an admin. Usage: access.py ADMIN_URL."""

import sys

from browser import open_page, screenshot
from playwright.sync_api import expect

(url,) = sys.argv[1:]

with open_page(f"{url}/ui/") as page:
    view, verdict = page.get_by_role("tabpanel"), page.locator("#verdict")

    def use_token(token):
        page.get_by_label("Access token").fill(token)
        page.get_by_role("button", name="Apply").click()

    expect(verdict).to_contain_text("needs admin access")
    use_token("web")
    expect(verdict).to_contain_text("needs admin access")
    screenshot(page, "no-admin-access")

    verdict.get_by_role("link", name="browse the keys").click()
    expect(view.locator("td:first-child")).to_have_text(["motd"])
    expect(verdict).to_have_text("")
    expect(page.get_by_role("status")).to_be_hidden()
    view.get_by_role("button", name="motd").click()
    expect(view.locator("pre").first).to_have_text("hello")
    page.once("dialog", lambda dialog: dialog.accept())
    view.get_by_role("button", name="Delete").click()
    expect(page.get_by_role("status")).to_contain_text("write")

    use_token("ops")
    expect(view.locator("td:first-child")).to_have_text(["motd", "secret"])
    page.get_by_role("tab", name="Overview").click()
    expect(verdict.locator(".badge")).to_have_text("OK")
    expect(view.get_by_role("rowgroup", name="No region")).to_contain_text("node-1")
