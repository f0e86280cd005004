"""Browses, sets and deletes keys on the page, and checks the results through REST. Usage: keys.py ADMIN_URL."""

import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote
from urllib.request import ProxyHandler, Request, build_opener

from browser import open_page, screenshot
from playwright.sync_api import expect

(url,) = sys.argv[1:]
NUMBERS = '{"id":9007199254740993,"price":1.10,"2":1e400,"1":[],"id":-0,"text":"a\\", {b"}'
INDENTED = """{
  "id": 9007199254740993,
  "price": 1.10,
  "2": 1e400,
  "1": [],
  "id": -0,
  "text": "a\\", {b"
}"""
FOREVER = "315576000000s"
ODD = "odd/100% a+b?c#d&é"


def put(key, value=b"x", query=""):
    request = Request(f"{url}/v1/kv/{quote(key)}?{query}", value, {"content-type": "text/plain"}, method="PUT")
    build_opener(ProxyHandler({})).open(request, timeout=60).close()


with ThreadPoolExecutor(16) as pool:
    list(pool.map(put, [f"big/{number:03}" for number in range(230)] + ["big0", "job:1", "job:2"]))
put("config/limits/eu", NUMBERS.encode(), f"ttl=1h&stale_while_revalidate=1d&stale_if_error={FOREVER}&tags=a,b&tags=c")
put("config/limits/us", "a\u202eb".encode(), "tags=c%E2%80%AEd")
put("config/name")
put(b"odd/\xff", b"\x00\xff")

with open_page(f"{url}/ui/") as page:
    view, error = page.get_by_role("tabpanel"), page.get_by_role("status")
    names, value = view.locator("td:first-child"), view.locator("pre").first

    def click(name):
        view.locator("table, .search, .actions").get_by_role("button", name=name, exact=True).click()

    def go_up(name):
        view.get_by_role("navigation").get_by_role("button", name=name, exact=True).click()

    def select(name):
        click(name)
        expect(view.get_by_role("heading", name=name, exact=True)).to_be_visible()

    def confirm(button, accept):
        """Clicks a button that asks for confirmation, and returns the question."""
        questions = []

        def answer(dialog):
            questions.append(dialog.message)
            dialog.accept() if accept else dialog.dismiss()

        page.once("dialog", answer)
        with page.expect_event("dialog"):
            click(button)
        return questions[0]

    def fill(**fields):
        for label, text in fields.items():
            view.get_by_role("textbox", name=label, exact=True).fill(text)

    def get(key, route="kv"):
        return page.request.get(f"{url}/v1/{route}/{quote(key)}?consistency=linearizable")

    # Waits until this node has applied the writes above, in every shard.
    assert page.request.get(f"{url}/v1/kv?limit=1&consistency=linearizable").ok
    page.get_by_role("tab", name="Keys").click()

    # Folders and pages.
    expect(names).to_have_text(["..", "big/", "big0", "config/", "job:1", "job:2", "odd/", "user/7"])
    expect(view.get_by_role("row").filter(has_text="config/")).to_contain_text("3 keys")
    click("big/")
    for first in range(0, 230, 50):
        expect(names).to_have_text([f"big/{number:03}" for number in range(first, min(first + 50, 230))])
        click("Next page" if first < 200 else "Previous page")
    expect(names.first).to_have_text("big/150")
    view.get_by_label("Prefix").fill("jo")
    click("Search")
    expect(names).to_have_text(["job:1", "job:2"])
    view.get_by_label("Folder separator").select_option(":")
    expect(names).to_have_text(["job:"])
    view.get_by_label("Folder separator").select_option("/")
    go_up("All keys")

    # Neither a value nor a tag can reorder the text around it.
    click("config/")
    click("config/limits/")
    select("config/limits/us")
    expect(value).to_have_text("a\\u{202e}b")
    expect(view.locator("dl")).to_contain_text("c\\u{202e}d")

    # Numbers are shown as stored, and editing keeps the metadata.
    select("config/limits/eu")
    assert value.text_content() == INDENTED, value.text_content()
    before = get("config/limits/eu", "inspect").json()
    expect(view.locator("details")).to_contain_text(f'"content_hash": {before["entry"]["content_hash"]},')
    screenshot(page, "keys")
    click("Edit")
    expect(view.get_by_role("textbox", name="Value")).to_have_value(NUMBERS)
    fill(Value="edited", TTL="soon")
    click("Save")
    expect(error).to_contain_text("ttl")
    screenshot(page, "edit")
    fill(TTL="2h")
    click("Save")
    expect(value).to_have_text("edited")
    after = get("config/limits/eu", "inspect").json()
    assert (after["entry"]["tags"], after["content_type"]) == (["a,b", "c"], "text/plain"), after
    assert 3_600_000 < after["ttl_ms"] <= 7_200_000 and after["expires_in_ms"] is None, after
    assert after["entry"]["stale_until"] > before["entry"]["stale_until"], after

    # A concurrent write is not overwritten without confirmation.
    click("Edit")
    fill(Value="mine")
    put("config/limits/eu", b"theirs")
    assert "has changed" in confirm("Save", accept=False)
    assert get("config/limits/eu").text() == "theirs"
    confirm("Save", accept=True)
    expect(value).to_have_text("mine")

    # Keys that a URL would alter.
    go_up("All keys")
    click("odd/")
    expect(names).to_have_text(["odd/../up", "odd/nul\\u{0}", "odd/\\xff"])
    click("New key")
    fill(Key="odd/../new", Value="<b>text</b>")
    click("Save")
    expect(error).to_contain_text("holdfast set")
    fill(Key=ODD)
    click("Save")
    expect(value).to_have_text("<b>text</b>")
    assert get(ODD).text() == "<b>text</b>"
    assert ODD in confirm("Delete", accept=False)
    assert get(ODD).ok
    stored = {ODD: "<b>text</b>", "odd/../up": "unusual", "odd/nul\\u{0}": "unusual", "odd/\\xff": "00 ff"}
    for deleted, (name, text) in enumerate(stored.items(), start=1):
        select(name)
        expect(value).to_have_text(text)
        confirm("Delete", accept=True)
        expect(names).to_have_count(len(stored) - deleted)
    assert get(ODD).status == 404
    go_up("All keys")
    select("..")
    confirm("Delete", accept=True)
    expect(names).to_have_text(["big/", "big0", "config/", "job:1", "job:2", "user/7"])

    # A failed refresh is reported, and polling does not clear the report.
    select("user/7")
    expect(view.locator("dl")).to_contain_text("user/*")
    click("Refresh")
    expect(error).to_contain_text('Failed to refresh "user/7"')
    for _ in range(2):
        with page.expect_response("**/metrics"):
            pass
    expect(error).to_be_visible()
    expect(value).to_have_text("fetched")
