"""The admin page as a browser has it: every view is opened, nothing is complained of, and what is stored
stays text. `admin_page.py URL DIRECTORY` writes a picture of each view there."""

import shutil
import sys

from playwright.sync_api import expect, sync_playwright

url, directory = sys.argv[1:]
SCRIPT = "<img src=x onerror=document.title='owned'><script>document.title='owned'</script>"
chromium = shutil.which("chromium") or sys.exit("chromium is missing: apt-get install chromium")

with sync_playwright() as playwright:
    browser = playwright.chromium.launch(
        executable_path=chromium,
        args=["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"],
    )
    page = browser.new_page(viewport={"width": 1200, "height": 800})
    complaints = []
    page.on("console", lambda message: message.type in ("error", "warning") and complaints.append(message.text))
    page.on("pageerror", lambda error: complaints.append(str(error)))
    page.goto(f"{url}/ui")

    view = page.get_by_role("tabpanel")
    expect(view.get_by_role("heading", name="Nodes", exact=True)).to_be_visible(timeout=20_000)
    expect(view.get_by_role("heading", name="Placement")).to_have_count(0)
    wanted = {
        "Cluster": view.get_by_text("♛ leader"),
        "Cache": view.locator("canvas").first,
        "Refresh": view.get_by_text("Bad Gateway").first,
        "Upstreams": view.get_by_role("button", name="Pause").first,
        "Keys": view.get_by_text(SCRIPT),
    }
    for name, there in wanted.items():
        page.get_by_role("tab", name=name).click()
        expect(there).to_be_visible(timeout=20_000)
        page.screenshot(path=f"{directory}/{name.lower()}.png")

    page.get_by_role("tab", name="Upstreams").click()
    expect(view.get_by_text("failing")).to_have_class("bad")
    view.get_by_role("button", name="Pause").first.click()
    expect(view.get_by_text("paused")).to_be_visible()
    view.get_by_role("button", name="Resume").first.click()
    expect(view.get_by_text("paused")).to_have_count(0)

    page.get_by_role("tab", name="Keys").click()
    view.get_by_role("button", name=SCRIPT).click()
    expect(view.locator("pre").first).to_have_text(SCRIPT)
    view.get_by_role("button", name="Invalidate").click()
    expect(view.get_by_role("button", name="Refresh")).to_be_visible()
    page.screenshot(path=f"{directory}/key.png")
    assert page.title() == "Holdfast", page.title()
    assert not complaints, complaints
    browser.close()
print("all views")
