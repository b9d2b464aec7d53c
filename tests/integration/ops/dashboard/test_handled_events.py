"""`find` and the dashboard say which consumers have handled an event, and say so only if that is true."""

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, event, insert, update

from pillarbox import Event, Outbox
from pillarbox.core.retention.sql.inbox_selection import delete_history
from pillarbox.db.schema import inbox_event, inbox_parked, inbox_repair
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, on_servers
from tests.support.ops.failing_consumers import NO_RETRY, RETRY_LATER, consume, fail_in_stock

LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


def list_labels(dashboard: DashboardHarness) -> list[tuple[str, str]]:
    """Return the color and the text of each state in the list of events, newest event first."""
    table = dashboard.open("events").response.text.partition("<tbody>")[2]
    return [(tone, re.sub("<.*?>", "", label)) for tone, label in re.findall(r'"pill (\w+)">(.*?)</span>', table)]


def find_states(dashboard: DashboardHarness, inline: Inline) -> list[tuple[str, dict[str, str]]]:
    events = inline.run("find", "--json", env=dashboard.shop.env).json["events"]
    return [(row["state"], row["in_consumers"]) for row in events]


def publish(dashboard: DashboardHarness, *keys: str, **fields: Any) -> list[str]:
    event_ids = dashboard.add(*keys, **fields)
    dashboard.relay().run(until_empty=True)
    return event_ids


def insert_records(engine: Engine, consumers: Sequence[str], event_ids: Sequence[str], at: datetime | None) -> None:
    rows = [{"consumer": name, "event_id": event_id, "applied_at": at} for name in consumers for event_id in event_ids]
    with engine.begin() as connection:
        connection.execute(insert(inbox_event), rows)


@pytest.mark.long
@on_servers
def test_an_event_that_waits_for_stopped_consumers_differs_from_a_handled_one(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    publish(dashboard, "handled")
    consume(dashboard, "stock")
    consume(dashboard, "mail")
    publish(dashboard, "waiting")

    assert list_labels(dashboard) == [
        *[("plain", "sent"), ("warning", "waiting for mail"), ("warning", "waiting for stock")],
        *[("good", "handled by mail"), ("good", "handled by stock")],
    ]
    assert find_states(dashboard, inline) == [("SENT", {}), ("HANDLED", {"mail": "HANDLED", "stock": "HANDLED"})]


def test_an_event_is_not_shown_as_handled_at_a_destination_that_nobody_reads(dashboard: DashboardHarness) -> None:
    with dashboard.engine.begin() as connection:
        Outbox().add(connection, Event({}, type="order.created"), to=["orders", "misspelled"])
    dashboard.relay().run(until_empty=True)
    with dashboard.consumer().start() as running:
        running.wait_until(lambda: running.stats.applied == 1, timeout=60)
    dashboard.open("events").assert_text("orders handled by stock", "misspelled sent")


@on_servers
def test_a_discarded_event_is_not_handled_even_after_old_repairs_are_pruned(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    fail_in_stock(dashboard, NO_RETRY, "bad")
    inline.run("failures", "discard", "--all", "--yes", "--reason", "test", env=dashboard.shop.env)
    with dashboard.engine.begin() as connection:
        connection.execute(update(inbox_repair).values(acted_at=LONG_AGO))
        connection.execute(update(inbox_event).values(applied_at=LONG_AGO))
        delete_history(connection, keep=60, limit=10)
    assert find_states(dashboard, inline) == [("DISCARDED", {"stock": "DISCARDED"})]

    with dashboard.engine.begin() as connection:
        connection.execute(inbox_event.delete())
        assert delete_history(connection, keep=60, limit=10) == 1


@on_servers
def test_a_discarded_event_that_is_processed_again_shows_its_new_state(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    handled, failed = publish(dashboard, "a", "b")
    dashboard.shop.park(parked_event(handled, "a", "KeyError"), parked_event(failed, "b", "KeyError"))
    inline.run("failures", "discard", "--all", "--yes", "--reason", "test", env=dashboard.shop.env)
    assert [state for state, _ in find_states(dashboard, inline)] == ["DISCARDED", "DISCARDED"]

    with dashboard.engine.begin() as connection:  # as in the runbook `reprocess`
        connection.execute(inbox_event.delete())
    insert_records(dashboard.engine, ["stock"], [handled], datetime.now(UTC))
    dashboard.shop.park(parked_event(failed, "b", "KeyError"))
    assert [consumers for _, consumers in find_states(dashboard, inline)] == [{"stock": "DEAD"}, {"stock": "HANDLED"}]
    assert "will not apply it" not in dashboard.open(f"event?id={handled}").text


def test_an_event_that_a_consumer_skips_because_it_was_erased_is_not_handled(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    (event_id,) = publish(dashboard, "a", aggregate=("order", "7"))
    assert inline.run("erase", "order", "7", "--yes", env=dashboard.shop.env).code == 0
    dashboard.shop.park(parked_event(event_id, "a", "KeyError"))  # Its handler was running, and has now failed.
    assert dashboard.shop.rows("SELECT event_id FROM pillarbox_inbox_event") == [(event_id,)]

    assert find_states(dashboard, inline) == [("ERASED", {})]
    assert list_labels(dashboard) == [("plain", "erased")]
    dashboard.open(f"event?id={event_id}").assert_text("skipped because it was erased")


@on_servers
def test_an_unfinished_inbox_record_is_not_handled(dashboard: DashboardHarness, inline: Inline) -> None:
    event_ids = publish(dashboard, "a")
    insert_records(dashboard.engine, ["stock"], event_ids, at=None)
    insert_records(dashboard.engine, ["mail"], event_ids, at=LONG_AGO)

    assert find_states(dashboard, inline) == [("HANDLED", {"mail": "HANDLED"})]
    assert list_labels(dashboard) == [("good", "handled by mail")]


def test_an_inbox_that_does_not_respond_is_shown_beside_a_success(dashboard: DashboardHarness) -> None:
    insert_records(dashboard.engine, ["stock"], publish(dashboard, "a"), LONG_AGO)
    page = dashboard.open("events", inboxes=["postgresql+psycopg://app@127.0.0.1:1/warehouse"])
    page.assert_text("sent, consumers not checked handled by stock")


@on_servers
def test_more_events_and_consumers_do_not_need_more_queries(dashboard: DashboardHarness, inline: Inline) -> None:
    def count_queries(expected_labels: int) -> int:
        queries = []

        def record(_connection: Any, _cursor: Any, sql: str, *_: Any) -> None:
            queries.append(sql)

        event.listen(Engine, "after_cursor_execute", record)
        try:
            assert sum(len(consumers) for _, consumers in find_states(dashboard, inline)) == expected_labels
        finally:
            event.remove(Engine, "after_cursor_execute", record)
        return sum("FROM pillarbox_inbox_event" in sql for sql in queries)

    insert_records(dashboard.engine, ["stock"], publish(dashboard, "a"), LONG_AGO)
    for_one_event = count_queries(1)
    insert_records(dashboard.engine, [f"mail-{n}" for n in range(20)], publish(dashboard, *"b" * 10), LONG_AGO)
    assert count_queries(201) == for_one_event


def test_the_overview_does_not_promise_that_a_failing_handler_recovers(dashboard: DashboardHarness) -> None:
    fail_in_stock(dashboard, RETRY_LATER, "bad")
    with dashboard.engine.begin() as connection:  # A failure is not reported in its first seconds.
        connection.execute(update(inbox_parked).values(parked_at=datetime.now(UTC) - timedelta(minutes=1)))
    with dashboard.relay().running(), dashboard.consumer().start():
        wait_until(lambda: "If the cause is a bug, fix the handler." in dashboard.open("now").text)
