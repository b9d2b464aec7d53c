"""The README's example and the quick starts work as written, including their shell commands."""

import sys
from pathlib import Path

import pytest

from tests.support.docs.quickstart import Reader, follow_page
from tests.support.paths import ROOT

BIN = Path(sys.executable).parent
GETTING_STARTED = ROOT / "docs" / "getting-started"


def test_the_readme_example_handles_its_event_once(tmp_path: Path) -> None:
    assert follow_page(ROOT / "README.md", tmp_path, BIN) == 1


@pytest.mark.parametrize("name", ["sqlalchemy", "django", "fastapi"])
@pytest.mark.matrix("once")
def test_a_quick_start_handles_its_event_once(name: str, tmp_path: Path) -> None:
    assert follow_page(GETTING_STARTED / f"{name}.md", tmp_path, BIN) == 1


@pytest.mark.parametrize("command", ["echo other", r"printf 'done\ndone\n'", "sh -c 'echo done; exit 1'"])
def test_the_reader_notices_missing_output_repeated_output_and_failures(command: str, tmp_path: Path) -> None:
    with Reader(tmp_path, BIN) as reader, pytest.raises(AssertionError, match=r"Expected 'done'|Exit code 1"):
        reader.follow(f"```console\n$ {command}\ndone\n```\n")
