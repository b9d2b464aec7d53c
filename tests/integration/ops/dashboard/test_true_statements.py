"""The dashboard says only what has happened, also after a failure, a replay or an operator's decision."""

from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import insert, make_url

from pillarbox import Consumer, FailurePolicy, Received, install
from pillarbox.db.schema import inbox_repair, outbox_repair
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, on_servers
from tests.support.ops.failing_consumers import NO_RETRY, fail_in_stock


def create_consumer(dashboard: DashboardHarness, name: str, *sources: str, drop: bool = False) -> Consumer:
    """Return a consumer whose handler fails for the key "bad"."""
    failures = FailurePolicy(retry=NO_RETRY, on_error={KeyError: "drop"} if drop else {})
    shop = dashboard.shop
    consumer = Consumer(name, database=shop.database, broker=shop.broker, sources=sources, failures=failures)

    @consumer.on("order.created")
    def handle(event: Received) -> None:
        if event.key == "bad":
            raise KeyError("sku")

    return consumer


def report_once(dashboard: DashboardHarness, name: str, *sources: str) -> None:
    """Run a consumer until it has written a heartbeat."""
    with create_consumer(dashboard, name, *sources).start(60):
        wait_until(lambda: (name,) in dashboard.shop.rows("SELECT consumer FROM pillarbox_inbox_consumer"))


def test_a_deleted_sqlite_file_is_reported_and_its_replacement_is_read(dashboard: DashboardHarness) -> None:
    page = dashboard.open("failures").assert_text("No failed events")
    page.go("now")
    assert "There is no SQLite file" not in page.go("doctor").text
    path = Path(str(make_url(dashboard.shop.database).database))

    dashboard.engine.dispose()
    for file in path.parent.glob(f"{path.name}*"):
        file.unlink()
    for screen in ("now", "failures", "doctor"):
        page.go(screen).assert_text("There is no SQLite file")
    assert not path.exists()

    install(dashboard.shop.database)
    dashboard.shop.park(parked_event(str(uuid4()), "a", "KeyError"))
    page.go("failures").assert_text("1 failed event")

    for file in path.parent.glob(f"{path.name}*"):  # This time, no request sees that the file is missing.
        file.unlink()
    install(dashboard.shop.database)
    page.go("failures").assert_text("No failed events")


@pytest.mark.matrix("once")
@pytest.mark.parametrize("in_inbox", [False, True])
def test_a_large_replay_does_not_hide_earlier_actions(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch, in_inbox: bool
) -> None:
    event = {"consumer": "stock", "event_id": "a"} if in_inbox else {"id": 1, "destination_no": 0}
    row = {**event, "action": "replay", "acted_at": datetime.now(UTC), "acted_by": "bo", "attempts": 1, "error": ""}
    with dashboard.engine.begin() as connection:
        rows = [row | {"reason": "small"}] * 60 + [row | {"reason": "large"}] * 5_100
        connection.execute(insert(inbox_repair if in_inbox else outbox_repair), rows)

    assert "only back to" not in dashboard.open("log").assert_text("Replayed 5,100 events", "Replayed 60 events").text
    monkeypatch.setattr("pillarbox.ops.sql.audit._MAX_REPAIR_ROWS", 2_000)
    dashboard.open("log").assert_text("Replayed 2,000 events (at least)", "only back to")


@pytest.mark.long
def test_a_replayed_event_that_is_dropped_is_not_called_handled(dashboard: DashboardHarness, inline: Inline) -> None:
    fail_in_stock(dashboard, NO_RETRY, "bad")
    ((event_id,),) = dashboard.shop.rows("SELECT event_id FROM pillarbox_event")
    (never_parked,) = dashboard.add("bad")

    with create_consumer(dashboard, "stock", "orders", drop=True).start(60) as running:
        dashboard.open("failures").click("Replay…").send().assert_text("the consumer dropped it")
        dashboard.relay().run(until_empty=True)
        running.wait_until(lambda: running.stats.acknowledged == 1, timeout=60)

    dashboard.open(f"event?id={event_id}").assert_text("Dropped by the failure policy of stock")
    dashboard.open(f"event?id={never_parked}").assert_text("It waits, or was dropped")


@pytest.mark.long
def test_a_resolved_effect_shows_its_doubt_and_then_the_decision(dashboard: DashboardHarness) -> None:
    (event_id,) = dashboard.add("a")
    dashboard.add_effect_in_doubt(event_id)
    form = dashboard.open("consumers").click("Resolve…").send(verdict="done", answer="{paid", reason="bank said so")

    html = form.assert_text("Nothing was changed").response.text
    assert all(kept in html for kept in ('value="done" checked', 'value="{paid"', 'value="bank said so"'))
    form.send(verdict="done", answer="null", reason="bank said so")

    page = dashboard.open(f"event?id={event_id}")
    page.assert_text("effect charge: unknown (attempt 1)", "effect charge: resolved as done by ann", "bank said so")
    assert "effect charge: done" not in page.text


def test_effects_in_doubt_are_not_attributed_to_one_of_two_sources(dashboard: DashboardHarness) -> None:
    report_once(dashboard, "billing", "invoices", "orders")
    dashboard.add_effect_in_doubt(str(uuid4()))

    page = dashboard.open("consumers").assert_text("1 effect is in doubt", "cover all sources")

    assert page.response.text.count('<td class="n warning">1</td>') == 2


@pytest.mark.long
@on_servers
def test_a_note_stays_on_its_own_finding(dashboard: DashboardHarness, inline: Inline) -> None:
    for name in ("mail", "stock"):
        dashboard.shop.park(parked_event(str(uuid4()), None, "KeyError"), consumer=name)

    overview = dashboard.open()
    assert "subject=stock" in overview.response.text
    form = overview.go("ack?cause=consumer-dead-letters&subject=stock")
    assert form.send(reason="on it").text.count("Acknowledged by ann") == 1

    findings = inline.run("status", "--json", env=dashboard.shop.env).json["findings"]
    assert [finding["subject"] for finding in findings if finding["ack"]] == ["stock"]
    inline.run("ack", "consumer-dead-letters", "--reason", "all", "--by", "bo", env=dashboard.shop.env)
    assert dashboard.open().text.count("Acknowledged by bo") == 2


@pytest.mark.long
def test_an_earlier_failed_replay_does_not_predict_the_next_one(dashboard: DashboardHarness) -> None:
    fail_in_stock(dashboard, NO_RETRY, "bad")
    with create_consumer(dashboard, "stock", "orders").start(60):
        form = dashboard.open("failures").click("Replay…").send(first="1")

    form.assert_text("it failed again", "Will it work now? not known")


@pytest.mark.long
def test_the_replay_form_mentions_a_pause_and_released_keys(dashboard: DashboardHarness, inline: Inline) -> None:
    fail_in_stock(dashboard, NO_RETRY, "bad")
    dashboard.block("large")
    relay_form = dashboard.open("failures").click("Replay…")
    consumer_form = dashboard.open("events?q=bad").click("Replay…")
    assert "Is the order kept?" not in relay_form.text + consumer_form.text
    assert "is paused" not in consumer_form.text

    inline.run("failures", "release", "--all", "--yes", env=dashboard.shop.env)
    dashboard.open("pause?consumer=stock").send()

    relay_form.go(str(relay_form.response.url)).assert_text("1 event no longer holds its key")
    consumer_form.go(str(consumer_form.response.url)).assert_text("1 event no longer holds its key", "is paused")


def test_a_timeline_leaves_out_the_consumers_of_other_topics(dashboard: DashboardHarness) -> None:
    report_once(dashboard, "stock", "orders")
    report_once(dashboard, "payroll", "salaries")
    (event_id,) = dashboard.add("a")

    assert "payroll" not in dashboard.open(f"event?id={event_id}").assert_text("no inbox record stock").text


@pytest.mark.long
def test_events_before_a_start_at_the_latest_one_are_skipped_and_not_missed(
    dashboard: DashboardHarness, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.ops.status.missed_events.GRACE_SECONDS", 0)
    shop = dashboard.shop
    dashboard.block("old")
    (skipped,) = dashboard.add("a")
    dashboard.relay().run(until_empty=True)
    consumer = Consumer("mail", database=shop.database, broker=shop.broker, sources=["orders"], start_at="latest")
    consumer.on("order.created")(ignore)

    def read_status() -> str:
        return inline.run("status", "--json", env=shop.env).out

    with consumer.start(60) as running:
        inline.run("failures", "replay", "--all", "--yes", "--reason", "fixed", env=shop.env)
        (later,) = dashboard.add("b")
        dashboard.relay().run(until_empty=True)
        running.wait_until(lambda: running.stats.acknowledged == 2, timeout=60)
        shop.execute(f"DELETE FROM pillarbox_inbox_event WHERE event_id = '{later}'")
        wait_until(lambda: "consumer-missed-events" in read_status(), 30, interval=0.2)

        assert f"lacks 1 event of a sample, such as {later}" in read_status()
        dashboard.open(f"event?id={skipped}").assert_text("Published before mail started at the latest event")
        dashboard.open(f"event?id={later}").assert_text("not yet handled by mail")


@pytest.mark.long
def test_the_audit_log_lists_a_command_beside_a_similar_action_of_the_dashboard(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    dashboard.shop.park(*(parked_event(f"first-{n}", None, "KeyError: 'sku'") for n in range(5)))
    dashboard.open("failures").click("Discard…").send(number="5", reason="test")
    dashboard.shop.park(*(parked_event(f"second-{n:02}", None, "KeyError: 'sku'") for n in range(99)))
    dashboard.open("failures").click("Discard…").assert_text("which may have covered other events")
    inline.run("failures", "discard", "--all", "--yes", "--by", "ann", "--reason", "test", env=dashboard.shop.env)

    log = dashboard.open("log").assert_text("Discarded 5 events", "Discarded 99 events")

    log.assert_text("KeyError (first-0, first-1, first-2 +2)", "second-00, second-01, second-02 +96")
    assert log.text.count("Discarded") == 2


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    "body", [b'{"n": 2, "oops"', b'{"n": 2}{"n": 3}', b'{"n": 2}' * 1_000, b'{"n": "\xff"}'], ids=len
)
def test_a_malformed_payload_is_not_shown_as_valid_json(dashboard: DashboardHarness, body: bytes) -> None:
    dashboard.shop.park(parked_event("a", None, "MalformedMessageError: invalid JSON", body=body))

    form = dashboard.open("failures").click("Replay…").assert_text("it is not a valid JSON object or array")

    assert '"n"' not in form.text


@pytest.mark.long
def test_every_page_mentions_a_consumer_that_has_just_stopped(dashboard: DashboardHarness) -> None:
    report_once(dashboard, "stock", "orders")
    with create_consumer(dashboard, "mail", "orders").start(60) as mail, dashboard.relay().running():
        (event_id,) = dashboard.add("a")
        mail.wait_until(lambda: mail.stats.acknowledged == 1, timeout=60)
        wait_until(lambda: dashboard.states() == {"SENT": 1})

        overview = dashboard.open().assert_text("stock orders not running")
        assert "no action is needed" not in overview.text
        assert 'class="tick"' not in overview.response.text
        assert "waiting for mail" not in overview.go("events").assert_text("handled by mail waiting for stock").text
        overview.go(f"event?id={event_id}").assert_text("Consumer stock is not running")

        dashboard.shop.park(parked_event("dead", None, "KeyError"))
        overview.go("failures").click("Replay…").assert_text("Will it work now? not yet The consumer is not running")


@pytest.mark.long
def test_an_event_says_that_it_waits_for_a_paused_consumer(dashboard: DashboardHarness, inline: Inline) -> None:
    with create_consumer(dashboard, "stock", "orders").start(60):
        assert inline.run("pause", "stock", "--reason", "test", env=dashboard.shop.env).code == 0
        (event_id,) = dashboard.add("a")
        dashboard.relay().run(until_empty=True)

        wait_until(lambda: "waiting for stock" in dashboard.open("events").text, interval=0.5)
        dashboard.open(f"event?id={event_id}").assert_text("Consumer stock is paused")


@pytest.mark.long
def test_the_last_handled_event_can_be_a_replayed_one(dashboard: DashboardHarness) -> None:
    dashboard.add("old", payload={"poison": "no"})
    dashboard.add("new")
    dashboard.relay().run(until_empty=True)
    with dashboard.consumer().start(60) as running:
        running.wait_until(lambda: running.stats.acknowledged == 2, timeout=60)
        dashboard.shop.execute("UPDATE pillarbox_inbox_event SET applied_at = '2020-01-01 00:00:00.000000'")
        dashboard.fixed = True
        dashboard.open("failures").click("Replay…").send().assert_text("the consumer handled it")

    assert "2020-01-01" not in dashboard.open("consumers").text


@pytest.mark.long
@on_servers
def test_the_keys_that_hold_events_come_first_and_the_others_have_pages(dashboard: DashboardHarness) -> None:
    keys = [f"key-{n}." for n in range(30)]
    dashboard.block(*keys)
    dashboard.block("last-in-relay", behind=2)
    dashboard.shop.park(*(parked_event(key, key, "KeyError") for key in keys))
    dashboard.shop.park(parked_event("a", "last-in-stock", "KeyError"), parked_event("b", "last-in-stock"))

    first = dashboard.open("waiting").assert_text("last-in-relay", "last-in-stock")
    second = first.click("Next keys").assert_text("Previous keys")

    assert {(first.text + second.text).count(key) for key in keys} == {2}
    assert "Next keys" not in second.text
    assert first.go("waiting?offset=-1").status == 400
    filtered = first.go("waiting?key=A").assert_text(
        "Only the holds of the key A are shown", "The relay does not hold this key"
    )
    assert "holds no key" not in filtered.text


def test_a_database_without_tables_gets_no_advice_about_other_inboxes(
    dashboard: DashboardHarness, tmp_path: Path
) -> None:
    (tmp_path / "empty.db").touch()

    for screen in ("now", "consumers"):
        page = dashboard.open(screen, database=f"sqlite:///{tmp_path / 'empty.db'}")
        assert "--inbox URL" not in page.text
        assert 'class="fresh failed"' in page.response.text


def test_a_form_refuses_nan_as_json_and_an_empty_selection_leads_back(dashboard: DashboardHarness) -> None:
    dashboard.add_effect_in_doubt(str(uuid4()))

    dashboard.open("consumers").click("Resolve…").send(verdict="done", answer="NaN").assert_text("not valid JSON")
    dashboard.open("discard?selected=1&to=orders").click("Go back").assert_text("No failed events")


def ignore(event: Received) -> None: ...
