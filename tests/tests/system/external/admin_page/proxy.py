"""Uses the page through nginx, under a path prefix. Usage: proxy.py ADMIN_URL HTTP_PORT HTTPS_PORT."""

import sys

from browser import open_page
from playwright.sync_api import expect

admin, http_port, https_port = sys.argv[1:]
# Browsers send Sec-Fetch-Site to the first two, but not to the third.
local = f"http://127.0.0.1:{http_port}"
secure = f"https://cache.test:{https_port}"
insecure = f"http://cache.test:{http_port}"
FLAGS = ["--host-resolver-rules=MAP cache.test 127.0.0.1", "--ignore-certificate-errors", "--no-proxy-server"]

with open_page(f"{local}/blank", *FLAGS) as page:
    view, status = page.get_by_role("tabpanel"), page.get_by_role("status")

    def click(name):
        view.get_by_role("button", name=name, exact=True).click()

    def read(path):
        return page.request.get(admin + path).json()

    def is_paused():
        return read("/v1/upstreams")["upstreams"][0]["paused"]

    def set_key(base, key):
        page.goto(f"{local}/blank")
        page.goto(f"{base}/ui/#keys")
        click("New key")
        view.get_by_label("Key", exact=True).fill(key)
        view.get_by_label("Value").fill("saved")
        click("Save")

    for path in ["", "/", "/ui", "/ui/"]:
        with page.expect_response(f"{local}/holdfast/metrics") as metrics:
            page.goto(f"{local}/holdfast{path}")
        assert metrics.value.ok
        expect(page).to_have_url(f"{local}/holdfast/ui/")
        expect(view.get_by_role("rowgroup", name="No region")).to_contain_text("node-1")
        expect(status).to_be_hidden()

    set_key(f"{local}/holdfast", "a/b ?#%2F+é")
    expect(view.locator("pre").first).to_have_text("saved")
    for key in ["a//b", "/a"]:
        set_key(f"{local}/holdfast", key)
        expect(status).to_contain_text("merges slashes")
    set_key(admin, "c//d")
    expect(view.locator("pre").first).to_have_text("saved")
    assert [entry["key"] for entry in read("/v1/kv")["entries"]] == ["a/b ?#%2F+é", "c//d"]

    for base in [f"{insecure}/with/host", f"{local}/holdfast", f"{secure}/holdfast"]:
        page.goto(f"{base}/ui#upstreams")
        click("Pause")
        expect(view.get_by_text("paused")).to_be_visible()
        assert is_paused()
        click("Resume")
        expect(view.get_by_text("paused")).to_have_count(0)

    page.goto(f"{insecure}/holdfast/ui#upstreams")
    click("Pause")
    expect(status).to_contain_text("forward the `Host` header")
    assert not is_paused()

    # A page of another site cannot pause the upstream.
    page.goto(f"{insecure}/blank")
    pause = f"{secure}/holdfast/v1/upstreams/users/pause"
    with page.expect_response(pause) as refused:
        page.evaluate("url => fetch(url, {method: 'POST', mode: 'no-cors'}).catch(() => {})", pause)
    assert refused.value.status == 403
    assert not is_paused()
