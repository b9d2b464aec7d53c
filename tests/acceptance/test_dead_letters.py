"""`pillarbox failures` shows dead letters and replays them with the same event ID and an audit record."""

import os
import subprocess

import pytest

from tests.support.cli.processes import COMMAND, Inline, environment
from tests.support.cli.shop import Shop

pytestmark = pytest.mark.matrix("each_case")

DeadLetters = tuple[Shop, dict[str, list[str]]]


@pytest.fixture
def dead_letters(shop: Shop) -> DeadLetters:
    """Create four dead letters for each of three event types. Return the shop and the event IDs by type."""
    ids = {
        name: shop.add_events(4, event_type=name, to=f"to-{name}")
        for name in ("order.created", "order.paid", "mail.sent")
    }
    shop.dead_letter_all("unroutable: [bold] no such exchange")
    return shop, ids


def test_dead_letters_are_listed_in_pages_with_their_reason(inline: Inline, dead_letters: DeadLetters) -> None:
    shop, ids = dead_letters
    first = inline.run("failures", "list", "--limit", "8", "--json", env=shop.env).json
    second = inline.run("failures", "list", "--limit", "8", "--offset", str(first["next"]), "--json", env=shop.env).json
    letters = first["failures"] + second["failures"]
    assert [letter["event_id"] for letter in letters] == [event_id for group in ids.values() for event_id in group]
    assert second["next"] is None
    assert letters[0]["event_type"] == "order.created"
    assert letters[0]["destination"] == "to-order.created"
    assert (letters[0]["attempts"], letters[0]["replays"]) == (3, 0)

    table = inline.run("failures", "list", "--type", "order.paid", env=shop.env).out
    assert table.count("order.paid") >= 4
    assert "mail.sent" not in table
    assert "unroutable: [bold] no such exchange" in table
    unmatched = inline.run("failures", "list", "--error", "nonsense", env=shop.env)
    assert unmatched.out.startswith("No failed event matches.")


def test_show_prints_the_payload_and_the_history(inline: Inline, dead_letters: DeadLetters) -> None:
    shop, ids = dead_letters
    event_id = ids["mail.sent"][2]
    assert (
        inline.run("failures", "replay", event_id, "--by", "anna", "--reason", "exchange made", env=shop.env).code == 0
    )
    shop.dead_letter_all("unroutable: still not there")

    shown = inline.run("failures", "show", event_id, "--json", env=shop.env).json
    assert shown["message"]["payload"] == '{"n":2}'
    assert shown["failures"][0]["replays"] == 1
    assert shown["failures"][0]["error"] == "unroutable: still not there"
    assert shown["repairs"][0]["acted_by"] == "anna"
    assert shown["repairs"][0]["error"] == "unroutable: [bold] no such exchange"

    text = inline.run("failures", "show", event_id, env=shop.env).out
    assert all(part in text for part in (event_id, '{"n":2}', "anna", "exchange made", "[bold]"))

    result = inline.run("failures", "show", "0197c2a4-7a5e-7c1b-9d3e-0f6a1b2c3d4e", env=shop.env)
    assert result.code == 1
    result.assert_stderr("[PB-050]", "pillarbox failures list")


def test_replay_by_type_keeps_event_ids_and_leaves_other_types_alone(inline: Inline, dead_letters: DeadLetters) -> None:
    shop, ids = dead_letters
    dry_run = inline.run("failures", "replay", "--type", "order.paid", "--dry-run", "--json", env=shop.env)
    assert dry_run.json.items() >= {"matched": 4, "replayed": 0, "dry_run": True, "left_out": {}}.items()

    result = inline.run("failures", "replay", "--type", "order.paid", "--yes", "--reason", "route fixed", env=shop.env)
    assert result.code == 0
    assert result.out == "Replayed 4 events.\n"

    due = "FROM pillarbox_parked p JOIN pillarbox_event e ON e.id = p.id WHERE p.state = 'RETRY'"
    assert shop.rows(f"SELECT e.event_id, p.attempts {due} ORDER BY e.id") == [
        (event_id, 0) for event_id in ids["order.paid"]
    ]
    assert len(shop.rows("SELECT 1 FROM pillarbox_parked WHERE state = 'DEAD'")) == 8
    audit = shop.rows("SELECT DISTINCT reason, attempts, error FROM pillarbox_repair")
    assert audit == [("route fixed", 3, "unroutable: [bold] no such exchange")]
    assert all("@" in str(by) for (by,) in shop.rows("SELECT acted_by FROM pillarbox_repair"))


def test_bulk_replay_without_a_terminal_requires_yes(inline: Inline, dead_letters: DeadLetters) -> None:
    shop, _ = dead_letters
    result = inline.run("failures", "replay", "--all", env=shop.env)
    assert result.code == 2
    result.assert_stderr("12 events match", "--yes")
    assert shop.rows("SELECT 1 FROM pillarbox_repair") == []


@pytest.mark.parametrize("arguments", [[], ["--all", "--type", "x"], ["some-id", "--all"]], ids=" ".join)
def test_exactly_one_of_ids_filters_and_all_is_required(inline: Inline, shop: Shop, arguments: list[str]) -> None:
    assert inline.run("failures", "replay", *arguments, env=shop.env).code == 2


def test_ids_that_are_not_dead_letters_are_reported_and_the_others_are_replayed(
    inline: Inline, dead_letters: DeadLetters
) -> None:
    shop, ids = dead_letters
    event_id = ids["order.paid"][0]
    result = inline.run("failures", "replay", event_id, event_id, "not-an-id", env=shop.env)
    assert result.code == 1
    assert result.out == "Replayed 1 event.\n"
    result.assert_stderr("left out: not-an-id (no such event)")


def test_second_replay_reports_the_current_state_of_the_event(inline: Inline, dead_letters: DeadLetters) -> None:
    shop, ids = dead_letters
    event_id = ids["order.paid"][0]
    inline.run("failures", "replay", event_id, env=shop.env)
    inline.run("failures", "replay", event_id, env=shop.env).assert_stderr(f"left out: {event_id} (pending)")
    shop.send_all()
    inline.run("failures", "replay", event_id, env=shop.env).assert_stderr(f"left out: {event_id} (sent)")


def test_dead_letter_without_an_event_can_only_be_discarded_and_an_orphan_can_be_replayed(
    inline: Inline, dead_letters: DeadLetters
) -> None:
    shop, ids = dead_letters
    lost, kept = ids["order.paid"][:2]
    row_id = shop.rows(f"SELECT id FROM pillarbox_event WHERE event_id = '{lost}'")[0][0]
    shop.execute(f"DELETE FROM pillarbox_event WHERE event_id = '{lost}'")
    shop.execute(f"DELETE FROM pillarbox_parked WHERE id = (SELECT id FROM pillarbox_event WHERE event_id = '{kept}')")
    name = f"row:{row_id}"
    result = inline.run("failures", "replay", name, env=shop.env)
    assert result.code == 1
    result.assert_stderr(f"{name} (its event was deleted, so it can only be discarded)")
    inline.run("failures", "show", name, env=shop.env).assert_stderr(
        "PB-050", "was deleted manually", f"failures discard {name}"
    )
    assert inline.run("failures", "replay", kept, env=shop.env).out == "Replayed 1 event.\n"
    assert inline.run("failures", "discard", name, "--reason", "deleted", env=shop.env).out == "Discarded 1 event.\n"


def test_replay_without_matches_exits_with_1(inline: Inline, shop: Shop) -> None:
    result = inline.run("failures", "replay", "--all", "--yes", env=shop.env)
    assert (result.code, result.out) == (1, "No failed event matches.\n")


@pytest.mark.parametrize("database_name", ["mysql", "mariadb102", "postgres"], indirect=True)
def test_replayed_dead_letters_are_published_by_the_next_relay_on_each_server(
    inline: Inline, database_url: str
) -> None:
    """A replay takes effect immediately, regardless of which relays owned the partitions before."""
    shop = Shop.create(database_url, f"database+sqlite:///{inline.folder / 'log.db'}")
    shop.add_events(300)
    shop.dead_letter_all()
    assert (
        inline.run("failures", "replay", "--error", "no queue is bound", "--yes", "--rate", "0", env=shop.env).code == 0
    )
    drained = inline.run("relay", "--until-empty", "--json", env=shop.env)
    assert (drained.code, drained.json["sent"], drained.json["remaining"]) == (0, 300, 0), drained.err


@pytest.mark.long
@pytest.mark.skipif(not hasattr(os, "openpty"), reason="pseudo-terminals: POSIX only")
@pytest.mark.parametrize(("answer", "code", "remaining"), [(b"n\n", 1, 12), (b"y\n", 0, 0)])
def test_replay_on_a_terminal_asks_for_confirmation_and_shows_progress(
    dead_letters: DeadLetters, answer: bytes, code: int, remaining: int
) -> None:
    shop, _ = dead_letters
    controller, terminal = os.openpty()
    with subprocess.Popen(
        [*COMMAND, "failures", "replay", "--all"],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env=environment(shop.env),
    ) as process:
        os.close(terminal)
        os.write(controller, answer)
        output = b""
        try:
            while chunk := os.read(controller, 4096):
                output += chunk
        except OSError:  # raised on Linux when the other end is closed
            pass
        assert process.wait(20) == code
    os.close(controller)
    assert b"Replay 12 events?" in output
    assert (b"100%" in output) == (code == 0)
    assert len(shop.rows("SELECT 1 FROM pillarbox_parked WHERE state = 'DEAD'")) == remaining
