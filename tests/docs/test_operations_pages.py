"""The operations pages list every item that the code has, and their examples match the real commands."""

import re
import shlex

import pytest
import typer.main

from pillarbox.cli.app import make_app
from pillarbox.ops.doctor.runner import CHECKS
from pillarbox.ops.search.reconcile.discrepancies import DiscrepancyKind
from tests.support.docs.guides import read_section
from tests.support.paths import ROOT

OPERATIONS = ROOT / "docs" / "operations"
# The runbooks have their own test.
PAGES = sorted(page.name for page in OPERATIONS.glob("*.md") if page.name != "runbooks.md")


def read(name: str) -> str:
    return (OPERATIONS / name).read_text(encoding="utf-8")


def test_each_point_of_the_two_go_live_checklists_has_one_doctor_check() -> None:
    origins = read("troubleshooting.md").partition("## Where the checks come from")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `[\w-]+` \| ?(\d*) \| ?(\d*) \|$", origins, re.MULTILINE)
    assert sorted(int(kafka) for kafka, _ in rows if kafka) == list(range(1, 23))
    assert sorted(int(rabbitmq) for _, rabbitmq in rows if rabbitmq) == list(range(1, 9))
    assert re.findall(r"`([\w-]+)`", origins) == [check.name for check in CHECKS]


def test_each_kind_of_discrepancy_is_explained() -> None:
    section = read_section(OPERATIONS / "troubleshooting.md", "reconcile")
    assert re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == list(DiscrepancyKind)


@pytest.mark.parametrize("name", PAGES)
def test_a_page_shows_only_commands_and_options_that_exist(name: str) -> None:
    root = typer.main.get_command(make_app())
    for line in re.findall(r"(?:`|\$ |&& |\$ time )pillarbox ([^`&\n]+)", read(name).replace("\\\n", " ")):
        command, words = root, shlex.split(line)
        while words and hasattr(command, "commands"):
            assert words[0] in command.commands, line
            command = command.commands[words.pop(0)]
        options = {option for parameter in command.params for option in parameter.opts}
        assert {word for word in words if word.startswith("--")} <= options, line
