"""Each dashboard action applies once, to exactly the events that were shown, and is written to the audit log."""

import re
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from urllib.parse import urlencode

import pytest

from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, on_servers

pytestmark = pytest.mark.matrix("each_case")


@on_servers
def test_concurrent_replays_by_two_operators_replay_the_counted_events_once(dashboard: DashboardHarness) -> None:
    dashboard.block("a", "b", "c", behind=2)
    forms = [dashboard.open("failures", name).click("Replay…") for name in ("ann", "bo")]
    forms[0].assert_text("Replay 3 events?", "6 events of 3 keys, in order", "no No relay is running")
    dashboard.block("later")

    with ThreadPoolExecutor() as pool:
        pages = [*pool.map(lambda form: form.send(), forms)]

    ((first, count),) = dashboard.shop.rows("SELECT acted_by, COUNT(*) FROM pillarbox_repair GROUP BY acted_by")
    assert count == 3
    assert [f"{first} acted first" in page.text for page in pages] == [first == "bo", first == "ann"]
    assert pages[0].go("log").assert_text("it is fixed").text.count("Replayed 3 events") == 1
    dashboard.relay().run(until_empty=True)
    assert dashboard.states() == {"SENT": 9, "DEAD": 1}


def test_canary_replay_shows_whether_the_rest_would_succeed(dashboard: DashboardHarness) -> None:
    dashboard.block("a", "b", "c")
    form = dashboard.open("failures").click("Replay…")
    with dashboard.relay(100).running():
        form = form.send(first="1").assert_text("it failed again", "Replay 3 events?")
    with dashboard.relay().running():
        form.send(first="1").assert_text("the broker confirmed it", "yes The broker", "Replay 2 events?")
    assert dashboard.states() == {"SENT": 1, "DEAD": 2}


def test_discard_applies_to_one_reason_and_requires_typing_the_count(dashboard: DashboardHarness) -> None:
    for keys, error in (("ab", "too large"), ("c", "too large, and malformed")):
        dashboard.add(*keys)
        dashboard.shop.dead_letter_all(error)
    form = dashboard.open("failures").assert_text("3 failed events, 2 reasons").click("Discard…")

    assert form.send(number="3").status == form.send(number="2", reason=" \u200b").status == 400
    assert dashboard.states() == {"DEAD": 3}
    form.send(number="2").assert_text("Discarded 2 events")
    assert dashboard.states() == {"DISCARDED": 2, "DEAD": 1}


@pytest.mark.long
@on_servers
def test_discard_and_release_show_their_consequences_and_a_stale_form_does_nothing(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    dashboard.block("a", "a", "a", behind=1)
    stale_form = dashboard.open("waiting").click("Discard…").assert_text("5 events of 1 key")
    inline.run(
        "failures", "discard", "--yes", "--key", "a", "--by", "cy", "--reason", "by command", env=dashboard.shop.env
    )
    dashboard.relay(100).run(until_empty=True)

    overview = stale_form.send(number="1").assert_text("Nothing was done").go("waiting")
    overview.click("Discard…").assert_text("4 events of 1 key").send(number="1").assert_text("Discarded 1")
    dashboard.relay(100).run(until_empty=True)
    log = (
        overview.go("waiting")
        .click("Release…")
        .assert_text("stays a dead letter")
        .send()
        .go("log")
        .assert_text("by command")
    )
    assert log.text.count("Released 1 key") == 1
    dashboard.relay(100).run(until_empty=True)
    assert dashboard.states() == {"DISCARDED": 2, "DEAD": 1, "SENT": 3}


def test_acknowledgement_is_visible_to_others_and_orphans_are_requeued(dashboard: DashboardHarness) -> None:
    dashboard.add("a", "b")
    dashboard.shop.execute("DELETE FROM pillarbox_ready")
    overview = (
        dashboard.open().assert_text("will never be published").click("Acknowledge").send(reason="asking the DBA")
    )

    dashboard.open(user="viewer").assert_text("Acknowledged by ann asking the DBA")
    overview.click("Review and requeue").send().assert_text("Requeued 2 events")
    dashboard.relay().run(until_empty=True)
    assert dashboard.states() == {"SENT": 2}


@on_servers
def test_consumer_dead_letters_are_replayed_or_discarded_and_effects_are_resolved(dashboard: DashboardHarness) -> None:
    ids = dashboard.add("a", "b", payload={"poison": "no such article"})
    dashboard.relay().run(until_empty=True)
    with dashboard.consumer().start(60):
        wait_until(
            lambda: dashboard.shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_parked WHERE state = 'DEAD'") == [(2,)],
            60,
        )
        form = dashboard.open("failures").assert_text("no such article").click("Replay…")
        dashboard.fixed = True
        form.send(first="1").assert_text("the consumer handled it", "Replay 1 event to stock?")
    form.go("failures").click("Discard…").send(number="1").go("failures").assert_text("No failed events")

    dashboard.add_effect_in_doubt(ids[0])
    form = form.go("consumers").assert_text("1 effect is in doubt").click("Resolve…")
    for answer in ("paid", "[" * 1_900):
        form = form.send(verdict="done", answer=answer).assert_text("Nothing was changed", "PB-010")
    form.send(verdict="perhaps").assert_text("PB-001").send(verdict="done", answer="7").assert_text(
        "Resolved", "replay it"
    )
    assert dashboard.shop.rows("SELECT state, answer FROM pillarbox_inbox_effect WHERE step = 'charge'") == [
        ("done", "7")
    ]


def test_cancel_says_when_a_relay_was_faster(dashboard: DashboardHarness) -> None:
    dashboard.add("a", "b", available_at=datetime.now(UTC) + timedelta(days=1))
    dashboard.open("waiting").click("Cancel…").send().assert_text("Canceled a scheduled event")
    form = dashboard.open("waiting").click("Cancel…")
    dashboard.shop.execute("UPDATE pillarbox_parked SET due_at = '2020-01-01 00:00:00' WHERE state = 'SCHEDULED'")
    dashboard.relay().run(until_empty=True)
    form.send().assert_text("Too late to cancel")
    assert dashboard.states() == {"CANCELED": 1, "SENT": 1}


@pytest.mark.long
@on_servers
def test_a_consumers_holds_and_dead_letters_have_the_same_actions_as_the_relays(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.ops.dashboard.actions.CANARY_TIMEOUT", 0)  # No consumer is running.
    for key in "abcd":
        dashboard.shop.park(parked_event(f"{key}-1", key, f"KeyError: {key}"), parked_event(f"{key}-2", key))
    dashboard.shop.park(parked_event("e-1", "e", "TimeoutError: later", delay=3_600))

    page = dashboard.open("waiting").assert_text("4 events are held", "Held keys in stock")
    form = page.go("events?error=Timeout").click("Replay…").assert_text("still retrying")
    page = form.send(reason="up again").go("waiting")
    page = page.click("Release…").assert_text("1 event of 1 key").send(reason="urgent")
    page = page.click("Discard…").assert_text("stock never processes these").send(reason="spam", number="1")
    page = page.go("failures").assert_text("4 failed events, 4 reasons", 'File "shop.py"')
    form = page.click("Discard…").assert_text("No event is held behind them")
    form = form.send(reason="obsolete", number="1").click("Discard…")
    form.assert_text("1 event of 1 key will be processed without them").send(reason="obsolete", number="1")

    assert dashboard.shop.rows("SELECT event_id FROM pillarbox_inbox_parked WHERE state = 'DEAD'") == [("d-1",)]
    assert dashboard.shop.rows("SELECT event_id FROM pillarbox_inbox_event ORDER BY event_id") == [
        ("a-1",),
        ("b-1",),
        ("c-1",),
    ]
    log = page.go("log").text
    assert [log.count(reason) for reason in ("up again", "urgent", "spam", "obsolete")] == [1, 1, 1, 2]


def test_the_audit_log_shows_commands_for_a_consumer(
    dashboard: DashboardHarness, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    dashboard.shop.park(*(parked_event(f"e-{n}", None, "KeyError: 1") for n in range(3)))
    inline.run("failures", "replay", "--consumer", "stock", "--all", "--yes", "--by", "bo", env=dashboard.shop.env)
    dashboard.shop.execute("UPDATE pillarbox_inbox_repair SET acted_at = '2026-01-01 00:00:00.000'")
    dashboard.open("log").assert_text("Replayed 3 events stock", "bo")
    monkeypatch.setattr("pillarbox.ops.sql.audit._MAX_REPAIR_ROWS", 2)
    monkeypatch.setattr("pillarbox.ops.sql.audit._REPAIRS_PER_PAGE", 2)
    dashboard.open("log").assert_text("Replayed 2 events (at least)")


@pytest.mark.parametrize("owner", ["relay", "consumer"])
def test_only_the_selected_rows_are_changed(dashboard: DashboardHarness, owner: str) -> None:
    if owner == "relay":
        dashboard.block("a", "b", "c")
    else:
        dashboard.shop.park(*(parked_event(f"e-{key}", key, "KeyError: 1") for key in "abc"))
    page = dashboard.open("failures")

    def read_inputs(kind: str) -> list[tuple[str, str]]:
        return re.findall(f'type="{kind}" name="(.*?)" value="(.*?)"', page.response.text)

    hidden, (first, second, third) = read_inputs("hidden"), read_inputs("checkbox")
    page.go(f"discard?{urlencode(hidden)}").assert_text("Select at least one event")
    page = page.go(f"discard?{urlencode([*hidden, first, third])}").send(number="2")
    assert read_inputs("checkbox") == [("id0", second[1])]


def test_the_overview_has_one_card_for_each_incident(dashboard: DashboardHarness) -> None:
    dashboard.block("a", behind=1)
    for consumer in ("stock", "billing"):
        dead_letters = [parked_event(key, key, "KeyError: 1") for key in "abcde"]
        dashboard.shop.park(*dead_letters, parked_event("held", "a"), consumer=consumer)
    overview = dashboard.open().assert_text("fails every event", "held behind dead letters", "has 5 dead letters")
    cards = re.findall('<article id="(.*?)"', overview.response.text)
    assert sorted(cards) == ["consumer-failing-1", "consumer-failing-2", "held-keys-1", "no-relay-1"]


def test_a_search_does_not_reveal_a_hidden_error_message(dashboard: DashboardHarness) -> None:
    dashboard.shop.park(parked_event("e-1", "a", "KeyError: teapot"))
    dashboard.open("events?error=teapot").assert_text("e-1")
    assert dashboard.open("events?error=teapot", "viewer").status == 403


def test_the_confirmation_warns_of_events_that_inboxes_may_have_pruned(dashboard: DashboardHarness) -> None:
    dashboard.block("a", "b")
    dashboard.add("c")
    assert "processed twice" not in dashboard.open("failures").click("Replay…").text
    dashboard.shop.execute("DELETE FROM pillarbox_ready")
    dashboard.shop.execute("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00.000'")
    ((orphan,),) = dashboard.shop.rows("SELECT event_id FROM pillarbox_event WHERE event_key = 'c'")

    dashboard.open("failures").click("Replay…").assert_text("2 events are over 21 days old")
    dashboard.open(f"requeue?id={orphan}").assert_text("1 event is over 21 days old")
