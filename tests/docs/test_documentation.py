"""Every Python example in the documentation runs. The examples on one page run in order, as a single script.

A comment before a code block changes this. ``<!-- file: NAME -->`` writes the block to a file before the script runs,
``<!-- append: NAME -->`` adds it to that file, and ``<!-- no-run: reason -->`` skips the block.
"""

import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox import install
from tests.support.docs.code_blocks import blocks, write_block
from tests.support.docs.links import find_anchors, find_relative_links
from tests.support.paths import ROOT, python_path

PAGES = [ROOT / "README.md", ROOT / "README.zh-CN.md", *sorted((ROOT / "docs").glob("**/*.md"))]
# test_getting_started.py follows these pages, including their shell commands.
WALKTHROUGHS = [ROOT / "README.md", *(ROOT / "docs" / "getting-started").glob("*.md")]
# test_chinese_pages.py checks that these pages have the same code as the English ones.
TRANSLATIONS = [ROOT / "README.zh-CN.md", *(ROOT / "docs" / "zh").glob("**/*.md")]
# The reader of these pages has run `pillarbox init`.
PAGES_AFTER_INIT = [ROOT / "docs" / "guides" / "adding-events.md"]
PAGES_WITH_CODE = [
    page
    for page in PAGES
    if page not in WALKTHROUGHS + TRANSLATIONS
    and any(not directive.startswith("no-run:") for directive, _ in blocks(page))
]


@pytest.mark.parametrize("page", PAGES_WITH_CODE, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_the_examples_of_a_page_run_in_order(page: Path, tmp_path: Path) -> None:
    if page in PAGES_AFTER_INIT:
        install(create_engine(f"sqlite:///{tmp_path / 'shop.db'}", poolclass=NullPool))

    script: list[str] = []
    for directive, code in blocks(page):
        if directive.startswith(("file: ", "append: ")):
            write_block(tmp_path, directive, code)
        elif not directive.startswith("no-run: "):
            script.append(code)
    (tmp_path / "example.py").write_text("\n".join(script))
    environment = {
        **os.environ,
        "PILLARBOX_DATABASE": "sqlite:///shop.db",
        "PILLARBOX_BROKER": "database",
        "PYTHONPATH": python_path(tmp_path),
    }
    result = subprocess.run(
        [sys.executable, "example.py"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert result.returncode == 0, result.stderr[-3000:]


def test_every_skipped_example_states_a_reason() -> None:
    for page in PAGES:
        for directive, code in blocks(page):
            assert directive == "" or re.match(r"((file|append): \S+|no-run: .{10,})$", directive), (
                f"{page.name}: {directive!r} before\n{code}"
            )


def test_copied_examples_equal_the_files_that_the_tests_run() -> None:
    """The pages contain copies, because a reader of the Markdown would not see an included file."""
    copies = [
        (directive.removeprefix("no-run: copied from "), code)
        for page in PAGES
        for directive, code in blocks(page)
        if directive.startswith("no-run: copied from ")
    ]
    assert copies
    assert [path for path, code in copies if code != (ROOT / path).read_text()] == []


def test_every_relative_link_and_anchor_works_on_github() -> None:
    """`make docs` checks the links of the site, whose anchors follow other rules."""
    pages = {*PAGES, *ROOT.glob("*.md"), *ROOT.glob("lab/*.md"), *ROOT.glob("examples/**/*.md")}
    texts = {page: page.read_text(encoding="utf-8") for page in sorted(pages)}
    anchors = {page: find_anchors(text) for page, text in texts.items()}
    broken = []
    for page, text in texts.items():
        for link in find_relative_links(text):
            path, _, anchor = unquote(link).partition("#")
            target = (page.parent / path).resolve() if path else page
            if not target.exists() or (anchor and target in anchors and anchor not in anchors[target]):
                broken.append(f"{page.relative_to(ROOT)}: {link}")
    assert broken == []
