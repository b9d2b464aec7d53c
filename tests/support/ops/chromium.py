"""Drives the system's Chromium with Playwright. `make browser` installs the dependencies."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

DESKTOP, PHONE = {"width": 1360, "height": 900}, {"width": 375, "height": 740}
ZOOMED = {"width": 640, "height": 400}
"""The viewport of a 1280 by 800 window at 200% zoom."""


@contextmanager
def chromium() -> Iterator[Browser]:
    from playwright.sync_api import sync_playwright  # `make test` imports this module without Playwright.

    program = shutil.which("chromium")
    assert program, "Chromium is not on the PATH. Run: apt-get install chromium fonts-inter fonts-noto-cjk"
    with (
        sync_playwright() as driver,
        closing(driver.chromium.launch(executable_path=program, args=["--disable-gpu"])) as browser,
    ):
        yield browser


def wait_until_loaded(page: Page) -> None:
    """Wait until every panel has loaded."""
    page.wait_for_load_state()
    page.locator("[data-pending]").first.wait_for(state="detached", timeout=120_000)


def find_violations(page: Page, *only: str) -> list[str]:
    """Return the accessibility violations that axe finds, and report horizontal overflow.

    If ``only`` names axe rules, only those rules are run.
    """
    from axe_playwright_python.sync_playwright import Axe

    if not page.evaluate("'axe' in window"):
        page.evaluate(Axe().axe_script)
    options = {"resultTypes": ["violations"], "preload": False} | ({"runOnly": only} if only else {})
    violations = page.evaluate("async (options) => (await axe.run(options)).violations", options)
    too_wide = page.evaluate("document.documentElement.scrollWidth > innerWidth")
    return [f"{violation['id']}: {violation['nodes'][0]['html'][:150]}" for violation in violations] + [
        "too wide"
    ] * too_wide
