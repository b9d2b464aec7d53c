"""`pillarbox lab mistakes` shows that each mistake causes harm and that its correction does not."""

import re

import pytest

from pillarbox_lab.mistakes import MISTAKES
from tests.support.cli.processes import Inline
from tests.support.paths import ROOT


@pytest.mark.parametrize(
    ("name", "harm"),
    [
        ("other-database", "1 never notified"),
        ("new-ids", "1 notified twice"),
        ("swallow", "1 never notified"),
        ("huge", "nothing sent until the end"),
    ],
)
def test_mistake_causes_harm_and_its_correction_does_not(inline: Inline, name: str, harm: str) -> None:
    result = inline.run("lab", "mistakes", name, "--rounds", "2", "--json")
    assert result.code == 0, result.err
    (mistake,) = result.json["mistakes"]
    assert (mistake["wrong"]["harm"], mistake["right"]["harm"]) == (harm, "")
    assert mistake["right"]["messages"] >= 2


def test_ddl_commits_the_row_of_a_request_that_fails(inline: Inline, mariadb_url: str) -> None:
    result = inline.run("lab", "mistakes", "ddl", "--rounds", "2", "--database", mariadb_url)
    assert result.code == 0, result.err
    assert re.search(r"harm +1 never notified +none", result.out)


def test_error_for_an_unknown_mistake_lists_the_valid_names(inline: Inline) -> None:
    assert "other-database" in inline.run("lab", "mistakes", "dll").err


def test_documentation_shows_the_command_for_each_mistake() -> None:
    page = (ROOT / "docs" / "internals" / "fault-lab.md").read_text(encoding="utf-8")
    assert set(re.findall(r"`pillarbox lab mistakes ([\w-]+)", page)) == {mistake.name for mistake in MISTAKES}
