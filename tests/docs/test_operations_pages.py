"""The operations pages list every item that the code has, and their examples match the real commands."""

import re
import shlex
from pathlib import Path

import pytest
import typer.main

from pillarbox.cli.app import make_app
from pillarbox.ops.search.reconcile.discrepancies import DiscrepancyKind
from tests.support.docs.guides import read_section
from tests.support.paths import ROOT

OPERATIONS = ROOT / "docs" / "operations"
REFERENCE = ROOT / "docs" / "reference"
DETAILS = ("databases", "debezium", "limits", "monitoring", "processes", "retention", "security")
# The runbooks have their own test.
PAGES = [
    *sorted(page for page in OPERATIONS.glob("*.md") if page.name != "runbooks.md"),
    *(REFERENCE / f"{name}.md" for name in DETAILS),
]


def test_each_kind_of_discrepancy_is_explained() -> None:
    section = read_section(REFERENCE / "monitoring.md", "reconcile")
    assert re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == list(DiscrepancyKind)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: f"{page.parent.name}/{page.name}")
def test_a_page_shows_only_commands_and_options_that_exist(page: Path) -> None:
    root = typer.main.get_command(make_app())
    text = page.read_text(encoding="utf-8").replace("\\\n", " ")
    for line in re.findall(r"(?:`|\$ |&& |\$ time )pillarbox ([^`&\n]+)", text):
        command, words = root, shlex.split(line)
        while words and hasattr(command, "commands"):
            assert words[0] in command.commands, line
            command = command.commands[words.pop(0)]
        options = {option for parameter in command.params for option in parameter.opts}
        assert {word for word in words if word.startswith("--")} <= options, line
