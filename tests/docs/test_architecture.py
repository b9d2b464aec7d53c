"""`ARCHITECTURE.md` and the pages about the code name only files, functions and tests that exist."""

import re
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PACKAGE = ROOT / "src" / "pillarbox"
INTERNALS = ROOT / "docs" / "internals"
PAGES = [
    ROOT / "ARCHITECTURE.md",
    *(INTERNALS / f"{name}.md" for name in ("reading-list", "relay", "consumer", "processes", "tools")),
]
READING_LIST = (INTERNALS / "reading-list.md").read_text(encoding="utf-8").partition("\n## Untrusted input")[0]
GUARANTEES = {section.partition("\n")[0]: section for section in READING_LIST.split("\n## ")[1:]}


def test_the_architecture_has_at_most_2200_words() -> None:
    words = len((ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").split())
    assert words <= 2_200, "Move details to the code, or to a page in docs/internals/."


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_named_file_exists(page: Path) -> None:
    paths = set(re.findall(r"`(\w+/[\w/]+\.(?:py|md))(?:::\w+)?`", page.read_text(encoding="utf-8")))
    assert paths
    assert [path for path in sorted(paths) if not (PACKAGE / path).exists() and not (ROOT / path).exists()] == []


@pytest.mark.parametrize("guarantee", GUARANTEES)
def test_each_guarantee_names_functions_and_tests_that_exist(guarantee: str) -> None:
    functions = re.findall(r"^\| `([\w/]+\.py)`[^|]* \| `(\w+)` \|", GUARANTEES[guarantee], re.MULTILINE)
    tests = re.findall(r"`([\w/]+\.py)::(\w+)`", GUARANTEES[guarantee])
    assert functions
    assert tests
    for folder, names in ((PACKAGE, functions), (ROOT, tests)):
        for path, name in names:
            assert re.search(rf"\b(def|class) {name}\b", (folder / path).read_text(encoding="utf-8")), f"{path}: {name}"


@pytest.mark.parametrize(
    ("readme", "pattern"),
    [("README.md", r"about ([\d,]+) lines in (\d+) files"), ("README.zh-CN.md", r"约 ([\d,]+) 行代码.*?(\d+) 个文件")],
)
def test_the_readme_states_the_size_of_the_reading_list_within_five_percent(readme: str, pattern: str) -> None:
    first_cells = re.findall(r"^\| (`[^|]+)\|", READING_LIST, re.MULTILINE)
    paths = {path for cell in first_cells for path in re.findall(r"`([\w/]+\.py)`", cell)}
    lines = sum(len((PACKAGE / path).read_text(encoding="utf-8").splitlines()) for path in paths)

    [(stated_lines, stated_files)] = re.findall(pattern, (ROOT / readme).read_text(encoding="utf-8"))
    assert int(stated_lines.replace(",", "")) == pytest.approx(lines, rel=0.05)
    assert int(stated_files) == pytest.approx(len(paths), rel=0.05)


def test_only_the_core_changes_the_queue_the_holds_and_the_leases() -> None:
    tables = "(?:ready|parked|hold|partition|receipt)"
    write = re.compile(
        rf"(?:UPDATE|INSERT INTO|DELETE FROM) pillarbox_{tables}\b|(?:update|insert|delete)\(outbox_{tables}\)"
    )
    writers = {path.relative_to(PACKAGE) for path in PACKAGE.rglob("*.py") if write.search(path.read_text("utf-8"))}
    assert {path.parts[0] for path in writers} <= {"core", "db"}  # `db` creates the partitions and has the dialects.
