"""`pillarbox prune` removes and archives old events."""

import json
import signal
from collections.abc import Collection, Sequence
from pathlib import Path

import pytest

from pillarbox import relay_for
from pillarbox.brokers.publishing import Outcome, Publisher, PublisherCapabilities, Rejected
from pillarbox.events.message import Message
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop

pytestmark = pytest.mark.matrix("each_case")

ARCHIVE = """
import json
def store(events):
    with open("archive.jsonl", "a") as file:
        for event in events:
            file.write(json.dumps([event.message.event_id, [delivery.state for delivery in event.deliveries]]) + "\\n")
def full(events):
    raise OSError("the bucket is full")
not_a_function = 7
"""


def sent_long_ago(shop: Shop, count: int) -> list[str]:
    ids = shop.add_events(count)
    shop.send_all()
    shop.execute("UPDATE pillarbox_receipt SET sent_at = '2020-01-01 00:00:00.000'")
    shop.execute("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00.000'")
    return ids


def count_events(shop: Shop) -> int:
    return int(str(shop.rows("SELECT COUNT(*) FROM pillarbox_event")[0][0]))


def test_dry_run_counts_by_state_and_age_and_prune_removes_the_same_events(shop: Shop, inline: Inline) -> None:
    sent_long_ago(shop, 30)
    shop.add_events(5)
    plan = inline.run("prune", "--dry-run", "--batch", "8", "--json", env=shop.env).json
    assert (plan["events"], plan["batches"]) == (30, 4)
    assert plan["states"]["SENT"]["oldest_age"] > 86_400
    assert plan["states"]["PENDING"]["would_delete"] == 0
    assert "30 events would be removed, in 1 batch;" in inline.run("prune", "--dry-run", env=shop.env).out
    assert count_events(shop) == 35
    result = inline.run("prune", "--json", env=shop.env)
    assert (result.code, result.json["removed"], result.json["finished"]) == (0, 30, True)
    assert count_events(shop) == 5


def test_nothing_is_removed_that_is_younger_than_keep(shop: Shop, inline: Inline) -> None:
    sent_long_ago(shop, 3)
    assert inline.run("prune", "--keep", "100000d", "--json", env=shop.env).code == 3  # more than a century
    assert inline.run("prune", "--keep", "30000d", "--json", env=shop.env).json["removed"] == 0
    assert inline.run("prune", "--keep", "52w", "--json", env=shop.env).json["removed"] == 2


def test_once_removes_one_batch(shop: Shop, inline: Inline) -> None:
    sent_long_ago(shop, 30)
    result = inline.run("prune", "--once", "--batch", "10", env=shop.env)
    assert (result.code, count_events(shop)) == (0, 20)
    assert "10 events and 0 broker messages removed" in result.out
    assert "There may be more." in result.out


def test_settings_come_from_the_file(shop: Shop, inline: Inline, tmp_path: Path) -> None:
    sent_long_ago(shop, 30)
    (tmp_path / "pillarbox.toml").write_text(
        '[retention]\nkeep = "30d"\nbatch = 7\nrate = "10000/s"\n', encoding="utf-8"
    )
    assert inline.run("prune", "--once", "--json", env=shop.env).json["removed"] == 7


def test_dead_letters_are_pruned_only_with_keep_dead(shop: Shop, inline: Inline) -> None:
    shop.add_events(4)
    shop.dead_letter_all()
    shop.execute("UPDATE pillarbox_parked SET error_at = '2020-01-01 00:00:00.000'")
    assert inline.run("prune", "--json", env=shop.env).json["removed"] == 0
    assert inline.run("prune", "--keep-dead", "30d", "--json", env=shop.env).json["removed"] == 3
    assert count_events(shop) == 1


class RejectingPublisher(Publisher):
    """A publisher that permanently rejects every message."""

    capabilities = PublisherCapabilities("database", positions=False, headers=True)  # the type of the shop's broker

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [Rejected("never", scope="event", certain=True) for _ in messages]


def test_key_is_unblocked_when_its_dead_letter_is_pruned(shop: Shop, inline: Inline) -> None:
    shop.add_events(2)
    relay_for(shop.database, RejectingPublisher()).run(until_empty=True)
    assert shop.rows("SELECT mode FROM pillarbox_hold") == [("dead",), ("dead",)]
    assert (
        inline.run("prune", "--keep-dead", "0s", "--json", env=shop.env).json["removed"] == 1
    )  # the newest row is kept
    shop.add_events(1)  # of the same key
    result = inline.run("relay", "--until-empty", "--json", env=shop.env)
    assert (result.code, result.json["sent"]) == (0, 1)
    assert shop.rows("SELECT mode FROM pillarbox_hold") == [("dead",)]


def test_custom_function_archives_events_before_they_are_removed(shop: Shop, inline: Inline, tmp_path: Path) -> None:
    (tmp_path / "keeping.py").write_text(ARCHIVE, encoding="utf-8")
    ids = sent_long_ago(shop, 10)
    result = inline.run("prune", "--archive", "keeping:full", env=shop.env).assert_stderr(
        "PB-071", "the bucket is full"
    )
    assert (result.code, count_events(shop)) == (1, 10)
    inline.run("prune", "--archive", "keeping:not_a_function", env=shop.env).assert_stderr("PB-051")
    assert inline.run("prune", "--archive", "keeping:store", "--json", env=shop.env).json["removed"] == 9
    lines = [json.loads(line) for line in (tmp_path / "archive.jsonl").read_text(encoding="utf-8").splitlines()]
    assert lines == [[event_id, ["SENT"]] for event_id in ids[:-1]]


def test_archive_table_is_created_if_it_is_missing(shop: Shop, inline: Inline) -> None:
    ids = sent_long_ago(shop, 10)
    inline.run("prune", "--archive", "table", env=shop.env)
    inline.run("prune", "--archive", "table", env=shop.env)
    assert [row[0] for row in shop.rows("SELECT event_id FROM pillarbox_archive ORDER BY id")] == ids[:-1]


def test_bad_values_are_refused(shop: Shop, inline: Inline) -> None:
    inline.run("prune", "--keep", "soon", env=shop.env).assert_stderr("PB-001", "retention.keep")
    inline.run("prune", "--archive", "nowhere", env=shop.env).assert_stderr("PB-001", "retention.archive")


@pytest.mark.long
def test_only_one_pruner_runs_at_a_time_and_a_killed_one_releases_the_lock(shop: Shop, cli: Cli) -> None:
    sent_long_ago(shop, 400)
    with cli.started("prune", "--batch", "10", "--rate", "20/s", env=shop.env) as first:
        first.until(lambda: count_events(shop) < 380)
        assert cli.run("prune", env=shop.env).assert_stderr("PB-070").code == 4
        first.process.kill()
        first.process.wait(10)
    remaining = count_events(shop)
    assert remaining > 10
    assert cli.run("prune", "--json", env=shop.env).json["removed"] == remaining - 1


@pytest.mark.long
def test_sigterm_stops_pruning_after_the_current_batch(shop: Shop, cli: Cli) -> None:
    sent_long_ago(shop, 400)
    with cli.started("prune", "--batch", "10", "--rate", "5/s", "--json", env=shop.env) as pruner:
        pruner.until(lambda: count_events(shop) < 400)
        pruner.process.send_signal(signal.SIGTERM)
        result = pruner.ended()
    assert result.code == 0
    assert result.json["removed"] == 400 - count_events(shop)
    assert not result.json["finished"]
