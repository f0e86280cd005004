"""Opens the admin page in Chromium, and fails on a script error or a content security policy violation."""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright

SCREENSHOTS = os.environ.get("HOLDFAST_SCREENSHOTS")
TIMEOUT_MS = 60_000
OFFLINE_FLAGS = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]


@contextmanager
def open_page(url: str, *flags: str) -> Iterator[Page]:
    chromium = shutil.which("chromium") or sys.exit("chromium is missing: apt-get install chromium")
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=chromium,
            args=[*OFFLINE_FLAGS, *flags],
        )
        page = browser.new_page(viewport={"width": 1280, "height": 800})
        page.set_default_timeout(TIMEOUT_MS)
        console = []
        page.on("console", lambda message: message.type == "error" and console.append(message.text))
        page.on("pageerror", lambda error: console.append(str(error)))
        page.goto(url)
        yield page
        # The scripts provoke failed requests, which Chromium logs.
        errors = [message for message in console if not message.startswith("Failed to load resource")]
        assert not errors, errors
        browser.close()


def screenshot(page: Page, name: str) -> None:
    if SCREENSHOTS:
        page.screenshot(path=Path(SCREENSHOTS) / f"{name}.png", full_page=True)
