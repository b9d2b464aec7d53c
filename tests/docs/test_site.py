"""The site's size and navigation, and the check that `make docs` runs on the built pages."""

import re
import tomllib
from pathlib import Path
from unicodedata import east_asian_width

import pytest

from docs_build.markers import GENERATED_MARK
from docs_build.site_check import find_problems
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
PAGES = {page.relative_to(DOCS).as_posix(): page for page in DOCS.rglob("*.md")}
HANDWRITTEN = {name: page for name, page in PAGES.items() if GENERATED_MARK not in page.read_text(encoding="utf-8")}


def test_the_examples_fit_the_page_without_scrolling() -> None:
    """`site.css` makes room for 88 columns. A Chinese character takes two."""
    too_wide = []
    for page in (*HANDWRITTEN.values(), *ROOT.glob("README*.md")):
        for code in re.findall(r"^ *```\w*\n(.*?)^ *```$", page.read_text(encoding="utf-8"), re.M | re.S):
            for line in code.splitlines():
                if sum(1 + (east_asian_width(character) in "WF") for character in line) > 88:
                    too_wide.append(f"{page.relative_to(ROOT)}: {line}")
    assert too_wide == []


def test_the_site_and_the_dashboard_have_the_same_logo() -> None:
    theme = tomllib.loads((ROOT / "zensical.toml").read_text(encoding="utf-8"))["project"]["theme"]
    logo = (ROOT / "src" / "pillarbox" / "ops" / "dashboard" / "static" / "pillarbox.svg").read_bytes()
    assert (DOCS / theme["logo"]).read_bytes() == (DOCS / theme["favicon"]).read_bytes() == logo


def test_the_navigation_lists_every_page_once() -> None:
    listed = re.findall(r'"([\w/-]+\.md)"', (ROOT / "zensical.toml").read_text(encoding="utf-8"))
    assert sorted(listed) == sorted(PAGES)


@pytest.mark.parametrize(
    ("html", "problem"),
    [
        ('<a href="guide/#setup"></a><a href="https://example.com/"></a><img src="data:,">', None),
        ('<a href="gone/"></a>', "links to the missing file gone"),
        ('<a href="guide/#gone"></a>', "links to the missing anchor guide/index.html#gone"),
        ('<a href="#gone"></a>', "links to the missing anchor index.html#gone"),
        ('<a href="../outside.md"></a>', "links to the missing file ../outside.md"),
        ('<img src="gone.svg">', "links to the missing file gone.svg"),
        ('<script src="//example.com/a.js"></script>', "loads //example.com/a.js from another server"),
        ('<link rel="preconnect" href="https://example.com">', "loads https://example.com from another server"),
        ('<style>@import "https://example.com/a.css";</style>', "loads https://example.com/a.css from another server"),
        ('<pre class="mermaid"></pre>', "loads mermaid from another server"),
    ],
)
def test_the_site_check_finds_broken_links_and_external_requests(
    html: str, problem: str | None, tmp_path: Path
) -> None:
    (tmp_path / "outside.md").touch()
    site = tmp_path / "site"
    (site / "guide").mkdir(parents=True)
    (site / "guide" / "index.html").write_text('<h2 id="setup">Setup</h2>')
    (site / "index.html").write_text(html)
    assert find_problems(site) == ([f"index.html: {problem}"] if problem else [])
