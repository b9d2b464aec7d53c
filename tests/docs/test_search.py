"""The search box of the built site, in a real Chromium. Run these tests with `make browser`."""

import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import pytest

from docs_build.paths import SITE
from tests.support.ops.chromium import DESKTOP, chromium
from tests.support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def page() -> Iterator[Any]:
    subprocess.run([sys.executable, "-m", "docs_build"], cwd=ROOT, check=True, timeout=600)
    handler = partial(SimpleHTTPRequestHandler, directory=SITE)
    with chromium() as browser, ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        page = browser.new_page(viewport=DESKTOP)
        page.goto(f"http://127.0.0.1:{server.server_port}/")
        page.locator(".md-search__button").click()
        yield page
        server.shutdown()


@pytest.mark.parametrize(
    ("query", "path"),
    [
        ("alert when relay is down", "operations/monitoring/"),
        ("prove no events were lost", "operations/troubleshooting/"),
        ("run consumer with systemd", "operations/deployment/"),
        ("systemd", "operations/deployment/"),
        ("幂等", "zh/concepts/how-it-works/"),
    ],
)
def test_the_search_finds_the_page_that_answers_the_query(page: Any, query: str, path: str) -> None:
    box = page.locator("input[role=combobox]")
    box.fill("qqqqqqqq zzzzzzzz")
    page.get_by_text("No results", exact=True).wait_for()
    box.fill(query)
    page.locator(f"a[role=option][href*='{path}']").first.wait_for()


def test_a_partial_match_shows_its_heading_intact(page: Any) -> None:
    page.locator("input[role=combobox]").fill("alert when relay is down")
    assert page.locator("a[role=option][href$='#list-of-alerts']").inner_text().startswith("List of alerts")
