"""The machine's Chromium, driven by Playwright. `make browser` installs what this imports."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Dashboard

DESK, PHONE = {"width": 1360, "height": 900}, {"width": 375, "height": 740}
ZOOMED = {"width": 640, "height": 400}
"""What a window of 1280 by 800 has at 200 %."""


@contextmanager
def chromium() -> Iterator[Browser]:
    sync_playwright = pytest.importorskip("playwright.sync_api", reason="`make browser` installs it").sync_playwright
    program = shutil.which("chromium")
    assert program, "apt-get install chromium fonts-inter fonts-noto-cjk"
    with (
        sync_playwright() as driver,
        closing(driver.chromium.launch(executable_path=program, args=["--disable-gpu"])) as browser,
    ):
        yield browser


def settled(page: Dashboard) -> None:
    """Until every panel has its answer."""
    page.wait_for_load_state()
    page.locator("[data-pending]").first.wait_for(state="detached", timeout=120_000)


def faults(page: Dashboard, *only: str) -> list[str]:
    """What axe finds, by all its rules or ``only`` these, and whether the page is wider than its window."""
    from axe_playwright_python.sync_playwright import Axe

    if not page.evaluate("'axe' in window"):
        page.evaluate(Axe().axe_script)
    options = {"resultTypes": ["violations"], "preload": False} | ({"runOnly": only} if only else {})
    found = page.evaluate("async (options) => (await axe.run(options)).violations", options)
    wide = page.evaluate("document.documentElement.scrollWidth > innerWidth")
    return [f"{one['id']}: {one['nodes'][0]['html'][:150]}" for one in found] + ["too wide"] * wide
