"""`pillarbox lab mistakes`: each does its harm, and its correction none."""

import re

import pytest

from pillarbox_lab.mistakes import MISTAKES
from tests.acceptance.processes import Inline
from tests.paths import ROOT


@pytest.mark.parametrize(
    ("name", "harm"),
    [
        ("other-database", "1 never notified"),
        ("new-ids", "1 notified twice"),
        ("swallow", "1 never notified"),
        ("huge", "nothing sent until the end"),
    ],
)
def test_a_mistake_does_harm_and_its_correction_none(inline: Inline, name: str, harm: str) -> None:
    done = inline.run("lab", "mistakes", name, "--rounds", "2", "--json")
    assert done.code == 0, done.err
    (shown,) = done.json["mistakes"]
    assert (shown["wrong"]["harm"], shown["right"]["harm"]) == (harm, "")
    assert shown["right"]["messages"] >= 2


def test_ddl_commits_the_row_of_a_request_that_fails(inline: Inline, mariadb_url: str) -> None:
    done = inline.run("lab", "mistakes", "ddl", "--rounds", "2", "--database", mariadb_url)
    assert done.code == 0, done.err
    assert re.search(r"harm +1 never notified +none", done.out)


def test_an_unknown_mistake_is_refused_with_the_names_there_are(inline: Inline) -> None:
    assert "other-database" in inline.run("lab", "mistakes", "dll").err


def test_the_page_has_the_command_of_each() -> None:
    page = (ROOT / "docs" / "what-not-to-do.md").read_text(encoding="utf-8")
    assert set(re.findall(r"\$ pillarbox lab mistakes (\S+)", page)) == {one.name for one in MISTAKES}
