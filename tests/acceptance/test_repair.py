"""`requeue`, and what makes a replay safe: exactly what was counted, one first, going on after a kill."""

import re

import pytest

from pillarbox import Event, Outbox, relay_for, sqlite_engine
from tests.acceptance.processes import Cli, Inline
from tests.acceptance.shop import Shop


def states(shop: Shop) -> dict[object, object]:
    return dict(shop.rows("SELECT status, COUNT(*) FROM outbox_status GROUP BY status"))


def test_orphans_are_counted_put_back_on_the_record_and_sent(inline: Inline, shop: Shop) -> None:
    ids = shop.place(6)
    shop.execute("DELETE FROM outbox_ready WHERE id <= 3")
    shop.send_all()
    shop.execute("UPDATE outbox_partition SET low_watermark = 6")
    assert "3 deliveries would be requeued" in inline.run("requeue", "--dry-run", env=shop.env).out
    assert states(shop) == {"ORPHAN": 3, "SENT": 3}
    who = ("--by", "ann", "--reason", "deleted", "--json")
    assert inline.run("requeue", ids[0].upper(), ids[5], *who, env=shop.env).json["requeued"] == 1
    assert inline.run("requeue", *who, env=shop.env).json["requeued"] == 2
    assert inline.run("requeue", env=shop.env).code == 1
    assert inline.run("relay", "--until-empty", "--json", env=shop.env).json["sent"] == 3
    assert shop.rows("SELECT replayed_by, reason FROM outbox_replay") == [("ann", "requeued: deleted")] * 3


def test_a_file_that_is_damaged_further_down_changes_nothing(inline: Inline, shop: Shop) -> None:
    lines = [f'{{"kind":"orphan","event_id":"{one}"}}' for one in shop.place(250)]
    shop.execute("DELETE FROM outbox_ready")
    (inline.folder / "found").write_text("\n".join([*lines, '{"kind":"orph']))
    inline.run("requeue", "--file", "found", env=shop.env).says("PB-078", "Line 251")
    inline.run("dead-letters", "replay", "--file", "nothing", env=shop.env).says("PB-078", "cannot be read")
    assert states(shop) == {"ORPHAN": 250}


def test_errors_that_differ_in_numbers_are_one_reason(inline: Inline, shop: Shop) -> None:
    for error in ("permanent: 1,048,577 bytes", "permanent: 2000 bytes", "unknown: timed out"):
        shop.place(2)
        shop.kill_all(error)
    found = inline.run("dead-letters", "list", "--group-by", "reason", "--json", env=shop.env).json
    assert [(one["count"], one["error_prefix"]) for one in found["reasons"]] == [
        (4, "permanent: "),
        (2, "unknown: timed out"),
    ]
    assert "1,048,577 bytes" in inline.run("dead-letters", "list", "--group-by", "reason", env=shop.env).out
    assert len(inline.run("dead-letters", "list", "--key", "1", "--json", env=shop.env).json["dead_letters"]) == 3
    done = inline.run("dead-letters", "replay", "--key", "1", "--yes", env=shop.env).says(
        "1 dead letter may have arrived"
    )
    assert done.out.startswith("3 of 3")


def test_all_letters_whose_event_is_gone_are_buried_at_once(inline: Inline, shop: Shop) -> None:
    shop.place(5)
    shop.kill_all()
    shop.execute("DELETE FROM outbox_event WHERE id <= 3")
    discard = ("dead-letters", "discard", "--without-event", "--reason", "deleted")
    inline.run(*discard, env=shop.env).says("3 dead letters match", "--yes")
    assert inline.run(*discard, "--yes", env=shop.env).code == 0
    assert states(shop) == {"DISCARDED": 3, "DEAD": 2}


def test_a_payload_is_cut_between_two_characters(inline: Inline, shop: Shop) -> None:
    engine = sqlite_engine(shop.database)
    with engine.begin() as connection:
        one = str(Outbox(bind=engine).add(connection, Event({"a": "€" * 2_000}, type="long"), to="t").id)
    engine.dispose()
    shop.kill_all()
    message = inline.run("dead-letters", "show", one, "--json", env=shop.env).json["message"]
    assert (message["payload"].count("€"), message["payload_truncated"], message["payload_bytes"]) == (680, True, 6_008)
    assert "--full" in inline.run("dead-letters", "show", one, env=shop.env).out
    assert inline.run("dead-letters", "show", one, "--full", env=shop.env).out.count("€") == 2_000


def test_the_rest_follows_only_once_the_first_is_sent(inline: Inline, shop: Shop) -> None:
    shop.place(5)
    shop.kill_all()
    replay = ("dead-letters", "replay", "--all", "--yes", "--canary")
    stopped = inline.run(*replay, "--canary-timeout", "0.01", env=shop.env)
    assert (stopped.code, states(shop)) == (1, {"RETRY": 1, "DEAD": 4})
    assert "4 more not replayed" in stopped.out
    with relay_for(shop.database, shop.broker).started():
        assert inline.run(*replay, "--canary-timeout", "60", env=shop.env).out.startswith("4 of 4")


def test_a_killed_replay_goes_on_with_the_rest_of_what_it_counted(cli: Cli, inline: Inline, shop: Shop) -> None:
    shop.place(20)
    shop.kill_all()
    replay = ("dead-letters", "replay", "--all", "--yes")
    with cli.started(*replay, "--rate", "0.01", env=shop.env) as slow:
        slow.until(lambda: shop.rows("SELECT 1 FROM outbox_replay"), timeout=60)
        slow.process.kill()
        (hint,) = re.findall(r"--failed-before \S+", slow.ended().err)
    shop.place(3)
    shop.kill_all("the one that was replayed, and three new ones")
    assert inline.run(*replay, *hint.split(), env=shop.env).out.startswith("19 of 19")
    assert shop.rows("SELECT id FROM outbox_replay ORDER BY id") == [(n,) for n in range(1, 21)]


@pytest.mark.parametrize("command", ["find", "trace", "requeue"])
def test_an_id_in_the_wrong_form_is_refused(inline: Inline, shop: Shop, command: str) -> None:
    inline.run(command, "order-7", env=shop.env).says("PB-077", "--aggregate")


@pytest.mark.parametrize("time", ["yesterday", "-1h", "999999999w", "0001-01-01"])
def test_what_is_no_time_is_refused(inline: Inline, shop: Shop, time: str) -> None:
    assert inline.run("find", f"--since={time}", env=shop.env).says("--since").code == 2
