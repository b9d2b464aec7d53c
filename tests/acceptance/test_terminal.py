"""On a terminal, an incident fits on a screen, prose wraps at words, and commands stay whole."""

import re
import sys
from dataclasses import replace

import pytest

from pillarbox.ops.status import diagnose
from tests.support.cli.processes import Finished, Inline
from tests.support.cli.shop import Shop

ERROR = "DeserializationError: the upcaster name_the_provider from version 1 to version 2 raised KeyError: 'provider'"
STYLE = re.compile(r"\x1b\[[\d;]*m")


def run_on_terminal(inline: Inline, *arguments: str, env: dict[str, str] | None = None) -> Finished:
    """Run a command as on a terminal of 80 by 24 characters, and remove the colors from its output."""
    with inline.monkeypatch.context() as patch:
        patch.setattr(sys.stdout, "isatty", lambda: True)
        patch.setattr(sys.stderr, "isatty", lambda: True)
        result = inline.run(*arguments, env={"COLUMNS": "80", "LINES": "24", **(env or {})})
    # Rich keeps the environment of its import, so no variable can turn the colors off here.
    return replace(result, out=STYLE.sub("", result.out), err=STYLE.sub("", result.err))


def find_long_lines(text: str) -> list[str]:
    return [line.strip() for line in text.splitlines() if len(line) > 80]


@pytest.fixture
def event_ids(shop: Shop) -> list[str]:
    """Create one dead letter more than fits on a page."""
    ids = shop.add_events(51, event_type="order.paid")
    shop.dead_letter_all(ERROR)
    return ids


def test_more_than_a_page_of_failures_is_grouped_by_reason(inline: Inline, shop: Shop, event_ids: list[str]) -> None:
    text = run_on_terminal(inline, "failures", "list", env=shop.env).out
    assert len(text.splitlines()) < 10
    assert find_long_lines(text) == []
    assert all(part in " ".join(text.split()) for part in ("51 dead letters", ERROR, "--group-by none"))


@pytest.mark.parametrize("options", [[], ["--type", "order.paid"]])
def test_less_than_a_page_of_failures_is_grouped_if_it_exceeds_the_screen(
    inline: Inline, shop: Shop, options: list[str]
) -> None:
    shop.add_events(25, event_type="order.paid")
    shop.dead_letter_all(ERROR)
    text = run_on_terminal(inline, "failures", "list", *options, env=shop.env).out
    assert len(text.splitlines()) < 10
    assert "25 dead letters" in text


def test_events_are_listed_if_they_fit_or_are_asked_for(inline: Inline, shop: Shop, event_ids: list[str]) -> None:
    assert event_ids[0] in inline.run("failures", "list", env=shop.env).out
    for options in ("--group-by none", "--offset 0"):
        assert event_ids[0] in run_on_terminal(inline, "failures", "list", *options.split(), env=shop.env).out, options
    assert (
        event_ids[0]
        in run_on_terminal(inline, "failures", "list", "--limit", "51", env=shop.env | {"LINES": "1000"}).out
    )
    second_page = run_on_terminal(inline, "failures", "list", "--group-by", "none", "--offset", "50", env=shop.env)
    assert event_ids[50] in second_page.out


def test_json_is_the_same_on_a_terminal(inline: Inline, shop: Shop, event_ids: list[str]) -> None:
    listed = run_on_terminal(inline, "failures", "list", "--json", env=shop.env).json
    assert listed == inline.run("failures", "list", "--json", env=shop.env).json
    assert len(listed["failures"]) == 50


def test_status_wraps_its_prose_but_not_its_commands(inline: Inline, shop: Shop, event_ids: list[str]) -> None:
    arguments = ("status", "--database", shop.database)  # The suggested commands repeat this long option.
    text = run_on_terminal(inline, *arguments, env=shop.env).out
    assert ERROR in " ".join(text.split())
    commands = [line.strip() for line in inline.run(*arguments, env=shop.env).out.splitlines() if shop.database in line]
    assert find_long_lines(text) == commands != []


def test_reconcile_wraps_its_advice_around_a_whole_command(inline: Inline, shop: Shop) -> None:
    shop.add_events(1)
    shop.send_all()
    inline.run("init", env=shop.env)
    arguments = ("reconcile", "--consumer", "stock=orders", "--grace", "0", "--out", "found.jsonl")
    text = run_on_terminal(inline, *arguments, env=shop.env).out
    assert "`pillarbox requeue --include-unapplied --file found.jsonl`" in text
    assert find_long_lines(text) == []


def test_an_error_wraps_at_words_only_on_a_terminal(inline: Inline, shop: Shop) -> None:
    arguments = ("failures", "show", "0197c2a4-7a5e-7c1b-9d3e-0f6a1b2c3d4e")
    wrapped, piped = run_on_terminal(inline, *arguments, env=shop.env).err, inline.run(*arguments, env=shop.env).err
    assert find_long_lines(piped)
    assert not find_long_lines(wrapped)
    assert wrapped.split() == piped.split()


def test_runbooks_keep_their_words_steps_and_commands(inline: Inline) -> None:
    for name in diagnose.runbooks():
        source, text = diagnose.runbook(name), run_on_terminal(inline, "runbook", name).out
        assert text.split() == source.split(), name
        assert {*re.findall(r"^\d+\. ", source, re.M)} <= {*re.findall(r"^\d+\. ", text, re.M)}, name
        assert all(line.count("`") % 2 == 0 for line in text.splitlines()), name
        assert all(re.fullmatch(r"(\d+\. |- )?\S*`[^`]+`\S*", line) for line in find_long_lines(text)), name


def test_app_after_the_command_says_where_it_belongs(inline: Inline) -> None:
    for arguments in (("--app", "shop:pillarbox"), ("--app=shop:pillarbox",)):
        assert inline.run("run", *arguments).assert_stderr("pillarbox --app MODULE:PILLARBOX run").code == 2
