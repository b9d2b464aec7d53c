"""A new reader gets from the README to production quickly, and the README states the true cost."""

import re
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, inspect

from pillarbox import install
from tests.support.paths import ROOT

README = ROOT / "README.md"
DOCS = ROOT / "docs"
CHECKLIST = DOCS / "operations" / "checklist.md"


def read(page: Path) -> str:
    return page.read_text(encoding="utf-8")


def read_without_code(page: Path) -> str:
    """Omit the blocks of code and output, so that a word limit is never a reason to remove an example."""
    return re.sub(r"```.*?```", "", read(page), flags=re.S)


def linked_pages(page: Path) -> set[Path]:
    return {(page.parent / target).resolve() for target in re.findall(r"\]\(([^)#]+\.md)", read(page))}


def test_the_readme_has_at_most_600_words_of_prose() -> None:
    prose = re.sub(r"```.*?```|<[^>]+>|\]\([^)]+\)", "", read(README), flags=re.S)
    assert sum(bool(re.search(r"\w", word)) for word in prose.split()) <= 600


@pytest.mark.parametrize("framework", ["django", "fastapi", "sqlalchemy"])
def test_the_readme_and_the_pages_that_follow_it_reach_production_in_8000_words(framework: str) -> None:
    """Follow each page's "Next" links, and count the code too."""
    path = [README, DOCS / "index.md", DOCS / "getting-started" / "installation.md"]
    path.append(DOCS / "getting-started" / f"{framework}.md")
    while path[-1] != CHECKLIST:
        (target,) = re.findall(r"^Next: \[[^]]+\]\(([^)]+)\)", read(path[-1]), re.M)
        following = (path[-1].parent / target).resolve()
        assert following not in path
        path.append(following)

    assert linked_pages(README).issuperset(path[2:])
    assert linked_pages(DOCS / "index.md").issuperset(path[2:])
    assert sum(len(read(page).split()) for page in path) <= 8000


def test_the_first_screen_of_the_readme_installs_runs_and_tests() -> None:
    commands = re.findall(r"^\$ (\w+ \w+)", "\n".join(read(README).splitlines()[:20]), re.M)
    assert commands == ["pip install", "make demo", "make test"]


@pytest.mark.parametrize(("readme", "docs"), [("README.md", "docs"), ("README.zh-CN.md", "docs/zh")])
def test_four_linked_pages_of_at_most_5000_words_take_mysql_and_kafka_to_production(readme: str, docs: str) -> None:
    """Two Chinese characters count as one word."""
    guide = ROOT / docs / "guides/two-services.md"
    from_guide = [ROOT / docs / "getting-started/installation.md", ROOT / docs / "operations/checklist.md"]
    assert guide in linked_pages(ROOT / readme)
    assert linked_pages(guide).issuperset(from_guide)
    text = "\n".join(read_without_code(page) for page in (ROOT / readme, guide, *from_guide))
    assert len(text.split()) + len(re.findall(r"[\u4e00-\u9fff]", text)) // 2 <= 5000


def test_the_checklist_starts_with_at_most_eight_steps() -> None:
    first_section = read(CHECKLIST).split("\n## ")[1]
    assert 0 < len(re.findall(r"^\d+\. ", first_section, re.M)) <= 8


def test_both_readmes_state_the_number_of_tables(tmp_path: Path) -> None:
    counts = {}
    for part in ("outbox", "inbox"):
        engine = create_engine(f"sqlite:///{tmp_path / part}.db", poolclass=NullPool)
        install(engine, [part])
        counts[part] = len(inspect(engine).get_table_names())

    assert "{outbox} tables in your database to publish events, and {inbox} to consume".format(**counts) in read(README)
    assert f"发布事件需要 {counts['outbox']} 张表" in read(ROOT / "README.zh-CN.md")
    assert f"消费事件需要 {counts['inbox']} 张表" in read(ROOT / "README.zh-CN.md")
