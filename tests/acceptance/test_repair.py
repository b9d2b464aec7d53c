"""`requeue`, and the safeguards of a replay: a fixed selection, a canary, and resuming after a kill."""

import re

import pytest

from pillarbox import Event, Outbox, relay_for, sqlite_engine
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop
from tests.support.outbox.state_query import DELIVERIES


def states(shop: Shop) -> dict[object, object]:
    return dict(shop.rows(f"SELECT status, COUNT(*) FROM {DELIVERIES} GROUP BY status"))


def test_orphans_are_counted_requeued_with_an_audit_record_and_published(inline: Inline, shop: Shop) -> None:
    ids = shop.add_events(6)
    shop.execute("DELETE FROM pillarbox_ready WHERE id <= 3")
    shop.send_all()
    shop.execute("UPDATE pillarbox_partition SET low_watermark = 6")
    assert "3 deliveries would be requeued" in inline.run("requeue", "--dry-run", env=shop.env).out
    assert states(shop) == {"ORPHAN": 3, "SENT": 3}
    audit_options = ("--by", "ann", "--reason", "deleted", "--json")
    assert inline.run("requeue", ids[0].upper(), ids[5], *audit_options, env=shop.env).json["requeued"] == 1
    assert inline.run("requeue", *audit_options, env=shop.env).json["requeued"] == 2
    assert inline.run("requeue", env=shop.env).code == 1
    assert inline.run("relay", "--until-empty", "--json", env=shop.env).json["sent"] == 3
    assert shop.rows("SELECT action, acted_by, reason FROM pillarbox_repair") == [("requeue", "ann", "deleted")] * 3


def test_named_events_are_published_again_with_include_unapplied(inline: Inline, shop: Shop) -> None:
    first, second, _unnamed = shop.add_events(3)
    shop.send_all()
    requeue = ("requeue", "--include-unapplied", first, second, second.upper())

    assert inline.run("requeue", "--include-unapplied", env=shop.env).assert_stderr("event IDs or --file").code == 2
    assert inline.run(*requeue, env=shop.env).assert_stderr("pass --yes").code == 2
    assert states(shop) == {"SENT": 3}

    assert inline.run(*requeue, "--yes", "--json", env=shop.env).json["requeued"] == 2
    assert inline.run(*requeue, "--yes", "--json", env=shop.env).json["requeued"] == 0  # They are still queued.
    assert inline.run("relay", "--until-empty", "--json", env=shop.env).json["sent"] == 2


def test_requeue_names_the_ids_that_it_skips(inline: Inline, shop: Shop) -> None:
    (known,) = shop.add_events(1)
    unknown = "0193a5c2-7b1e-7cde-8f00-0123456789ab"
    shop.send_all()

    result = inline.run("requeue", "--include-unapplied", known, unknown, "--yes", "--json", env=shop.env)

    assert result.assert_stderr(f"Skipped: {unknown}.").json["requeued"] == 1


def test_file_with_a_malformed_last_line_changes_nothing(inline: Inline, shop: Shop) -> None:
    lines = [f'{{"kind":"orphan","event_id":"{event_id}"}}' for event_id in shop.add_events(250)]
    shop.execute("DELETE FROM pillarbox_ready")
    (inline.folder / "found").write_text("\n".join([*lines, '{"kind":"orph']))
    inline.run("requeue", "--file", "found", env=shop.env).assert_stderr("PB-078", "Line 251")
    inline.run("failures", "replay", "--file", "nothing", env=shop.env).assert_stderr("PB-078", "cannot be read")
    assert states(shop) == {"ORPHAN": 250}


def test_errors_that_differ_only_in_numbers_are_grouped_together(inline: Inline, shop: Shop) -> None:
    for error in ("permanent: 1,048,577 bytes", "permanent: 2000 bytes", "unknown: timed out"):
        shop.add_events(2)
        shop.dead_letter_all(error, "unconfirmed" if "timed out" in error else "rejected")
    report = inline.run("failures", "list", "--group-by", "reason", "--json", env=shop.env).json
    assert [(reason["count"], reason["error"]) for reason in report["reasons"]] == [
        (4, "permanent: 1,048,577 bytes"),
        (2, "unknown: timed out"),
    ]
    assert "1,048,577 in 2" in inline.run("failures", "list", "--group-by", "reason", env=shop.env).out
    assert len(inline.run("failures", "list", "--key", "1", "--json", env=shop.env).json["failures"]) == 3
    result = inline.run("failures", "replay", "--key", "1", "--yes", env=shop.env).assert_stderr(
        "1 event may have arrived"
    )
    assert result.out.startswith("Replayed 3 events")


def test_all_dead_letters_without_an_event_can_be_discarded_at_once(inline: Inline, shop: Shop) -> None:
    shop.add_events(5)
    shop.dead_letter_all()
    shop.execute("DELETE FROM pillarbox_event WHERE id <= 3")
    discard = ("failures", "discard", "--without-event", "--reason", "deleted")
    inline.run(*discard, env=shop.env).assert_stderr("3 events match", "--yes")
    assert inline.run(*discard, "--yes", env=shop.env).code == 0
    assert states(shop) == {"DISCARDED": 3, "DEAD": 2}


def test_payload_is_truncated_at_a_character_boundary(inline: Inline, shop: Shop) -> None:
    engine = sqlite_engine(shop.database)
    with engine.begin() as connection:
        event_id = str(Outbox(bind=engine).add(connection, Event({"a": "€" * 2_000}, type="long"), to="t").id)
    engine.dispose()
    shop.dead_letter_all()
    message = inline.run("failures", "show", event_id, "--json", env=shop.env).json["message"]
    assert (message["payload"].count("€"), message["payload_truncated"], message["payload_bytes"]) == (680, True, 6_008)
    assert "--full" in inline.run("failures", "show", event_id, env=shop.env).out
    assert inline.run("failures", "show", event_id, "--full", env=shop.env).out.count("€") == 2_000


def test_canary_must_be_published_before_the_rest_is_replayed(inline: Inline, shop: Shop) -> None:
    shop.add_events(5)
    shop.dead_letter_all()
    replay = ("failures", "replay", "--all", "--yes", "--canary")
    stopped = inline.run(*replay, "--canary-timeout", "0.01", env=shop.env)
    assert (stopped.code, states(shop)) == (1, {"RETRY": 1, "DEAD": 4})
    assert "4 more not replayed" in stopped.out
    with relay_for(shop.database, shop.broker).running():
        assert inline.run(*replay, "--canary-timeout", "60", env=shop.env).out.startswith("Replayed 4 events")


@pytest.mark.long
def test_killed_replay_can_be_resumed_with_its_original_selection(cli: Cli, inline: Inline, shop: Shop) -> None:
    shop.add_events(20)
    shop.dead_letter_all()
    replay = ("failures", "replay", "--all", "--yes")
    with cli.started(*replay, "--rate", "0.01", env=shop.env) as slow:
        slow.until(lambda: shop.rows("SELECT 1 FROM pillarbox_repair"), timeout=60)
        slow.process.kill()
        (hint,) = re.findall(r"--failed-before \S+", slow.ended().err)
    shop.add_events(3)
    shop.dead_letter_all("the one that was replayed, and three new ones")
    assert inline.run(*replay, *hint.split(), env=shop.env).out.startswith("Replayed 19 events")
    assert shop.rows("SELECT id FROM pillarbox_repair ORDER BY id") == [(n,) for n in range(1, 21)]


@pytest.mark.parametrize("command", ["find", "trace", "requeue"])
def test_malformed_event_id_is_rejected(inline: Inline, shop: Shop, command: str) -> None:
    inline.run(command, "order-7", env=shop.env).assert_stderr("PB-077", "--aggregate")


@pytest.mark.parametrize("time", ["yesterday", "-1h", "999999999w", "0001-01-01"])
def test_invalid_time_is_rejected(inline: Inline, shop: Shop, time: str) -> None:
    assert inline.run("find", f"--since={time}", env=shop.env).assert_stderr("--since").code == 2


def test_requeuing_an_event_that_inboxes_may_have_pruned_needs_confirmation(inline: Inline, shop: Shop) -> None:
    _, recent, _ = shop.add_events(3)
    shop.execute("DELETE FROM pillarbox_ready")
    shop.execute("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00.000' WHERE id = 1")

    assert inline.run("requeue", env=shop.env).assert_stderr("1 event is over 21 days old", "--yes").code == 2
    assert states(shop) == {"ORPHAN": 3}
    assert inline.run("requeue", recent, "--json", env=shop.env).json["requeued"] == 1
    assert inline.run("requeue", "--yes", "--json", env=shop.env).json["requeued"] == 2


def test_replaying_an_old_dead_letter_or_orphan_by_id_needs_confirmation(inline: Inline, shop: Shop) -> None:
    (dead,) = shop.add_events(1)
    shop.dead_letter_all()
    (orphan,) = shop.add_events(1)
    shop.execute("DELETE FROM pillarbox_ready")
    shop.execute("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00.000'")

    for event_id in (dead, orphan):
        assert inline.run("failures", "replay", event_id, env=shop.env).assert_stderr("over 21 days", "--yes").code == 2
    assert inline.run("failures", "replay", dead, orphan, "--yes", "--json", env=shop.env).json["replayed"] == 2
