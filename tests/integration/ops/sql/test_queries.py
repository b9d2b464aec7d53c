"""The SQL behind find, trace, requeue, replay and reconcile, on every database."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone

import pytest
from sqlalchemy import text

from pillarbox import install
from pillarbox.core.inbox.sql.records import insert_records
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.core.relay.store import FailureCause
from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql import events
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.events import EventFilter
from pillarbox.events.destination import Destination
from pillarbox.ops.dashboard import holds
from pillarbox.ops.repair import actions, requeue
from pillarbox.ops.repair.plan import make_plan
from pillarbox.ops.search.find import find
from pillarbox.ops.search.reconcile import Scope, reconcile
from pillarbox.ops.search.trace import trace
from pillarbox.ops.sql import inbox as inbox_sql
from pillarbox.ops.sql.failures import Failures, Owner
from pillarbox.ops.sql.systems import InboxAccess, OutboxAccess, Systems
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, hold_on, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

AUDIT = {"by": "ann", "reason": "fixed"}


@pytest.fixture
def transactions(outbox: SqlOutbox) -> Transactions:
    return Transactions(outbox.engine)


def dead_letter_all(outbox: SqlOutbox, error: str = "permanent: no", cause: FailureCause = "rejected") -> None:
    relay = outbox.relay()
    relay.store.move_due(relay.leases, 1_000)
    relay.settle(parked=[park(delivery, "DEAD", error=error)._replace(cause=cause) for delivery in relay.read()])
    relay.leave()


def found_ids(transactions: Transactions, **query: object) -> list[int]:
    return [delivery.event.id for delivery in find(transactions, EventFilter(**query), timeout=60).deliveries]


def test_each_filter_finds_its_events_newest_first(outbox: SqlOutbox, transactions: Transactions) -> None:
    first = event(key="ключ")
    (a,) = outbox.add([first])
    dead_letter_all(outbox, "100% full")
    b, c, d = outbox.add([event(key="ключ", event_type="rare"), event(aggregate_id="8"), event(aggregate_type="x")])
    for day, number in enumerate((a, b, c, d), 1):
        outbox.run(f"UPDATE pillarbox_event SET recorded_at = '2020-01-0{day} 12:00:00' WHERE id = {number}")
    assert found_ids(transactions, key="ключ") == [b, a]
    assert found_ids(transactions, event_type="rare") == [b]
    assert found_ids(transactions, aggregate_type="thing", aggregate_id="7") == [b, a]
    assert found_ids(transactions, event_id=first.event_id.upper()) == found_ids(transactions, error="0% f") == [a]
    assert found_ids(transactions, error="1%") == []
    east = timezone(timedelta(hours=8))
    assert found_ids(
        transactions, since=datetime(2020, 1, 2, 20, tzinfo=east), until=datetime(2020, 1, 4, tzinfo=UTC)
    ) == [
        c,
        b,
    ]


@pytest.mark.parametrize("limit", [1, 50])
def test_search_reports_how_far_it_got_and_can_be_continued(
    outbox: SqlOutbox, transactions: Transactions, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(events, "KEY_WINDOW_SIZE", 2)
    ids = outbox.add([event(key=str(n % 2)) for n in range(12)])
    pages = [find(transactions, EventFilter(key="0"), limit=limit, timeout=0)]
    while pages[-1].next is not None:
        assert pages[-1].searched_back_to is not None
        pages.append(find(transactions, EventFilter(key="0"), limit=limit, timeout=0, before=pages[-1].next))
    assert len(pages) >= 3
    assert [delivery.event.id for page in pages for delivery in page.deliveries] == ids[::2][::-1]


def test_concurrent_requeues_restore_a_lost_delivery_once(outbox: SqlOutbox, transactions: Transactions) -> None:
    ids = outbox.add([event(key=str(n)) for n in range(5)], [Destination("", "queue")])
    outbox.run("DELETE FROM pillarbox_ready WHERE destination_no = 1")
    relay = outbox.relay()
    relay.settle(sent=relay.read())
    orphans = [*requeue.find_orphans(transactions)]
    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(lambda _: requeue.requeue(transactions, orphans, **AUDIT).requeued, "ab")) == [0, 5]
    assert outbox.states() == {
        (n, destination_no): state for n in ids for destination_no, state in enumerate(("SENT", "RETRY"))
    }


def test_event_that_is_pruned_during_the_search_is_not_an_orphan(outbox: SqlOutbox, transactions: Transactions) -> None:
    ids = outbox.add([event()])
    rows = transactions.read(lambda c: events.get_by_row_ids(c, ids))
    outbox.run("DELETE FROM pillarbox_ready", "DELETE FROM pillarbox_event")
    assert transactions.read(lambda c: read_deliveries(c, rows)) == []


def test_held_event_shows_its_head_and_is_unblocked_when_the_head_is_requeued(
    outbox: SqlOutbox, transactions: Transactions
) -> None:
    outbox.add([event(key="a b"), event(key="a b")])
    relay = outbox.relay()
    head, behind = relay.read()
    relay.settle(parked=[park(head, "DEAD"), park(behind, "HELD")], holds=[hold_on(head, "dead")])
    result = trace(Systems((OutboxAccess("outbox", transactions),)), behind.message.event_id)
    assert result.verdict.command == "pillarbox failures list --destination things"
    assert [delivery.state for delivery in result.facts.outbox.neighbors] == ["DEAD", "HELD"]
    assert result.facts.outbox.content.payload == behind.message.payload
    with outbox.engine.connect() as connection:
        pages = [holds.list_holds(connection, limit=9, key=key) for key in ("a b", "other")]
    assert [(len(page.keys), page.total) for page in pages] == [(1, 1), (0, 0)]
    outbox.run("DELETE FROM pillarbox_parked WHERE state = 'DEAD'")
    assert requeue.requeue(transactions, requeue.find_orphans(transactions), **AUDIT).requeued == 1
    assert outbox.rows("SELECT mode FROM pillarbox_hold") == [("drain",)]


def test_replay_ignores_events_that_failed_after_its_snapshot(outbox: SqlOutbox, transactions: Transactions) -> None:
    ids = outbox.add([event(key=str(n)) for n in range(4)])
    dead_letter_all(outbox, "timed out", "unconfirmed")
    letters = actions.take_snapshot(Owner(transactions), FailureFilter())[0]
    assert next(actions.apply(transactions, letters[:1], "replay", by="bert", reason="quicker")).changed == 1
    (new,) = outbox.add([event()])
    dead_letter_all(outbox)
    assert actions.replay_first(transactions, letters, 60, **AUDIT)[1].error == "permanent: no"
    assert sum(batch.changed for batch in actions.apply(transactions, letters, "replay", **AUDIT)) == 3
    remaining = actions.take_snapshot(Owner(transactions), FailureFilter())[0]
    assert ([*remaining.row_ids], remaining.possibly_delivered) == ([ids[0], new], 1)
    assert make_plan(Failures([Owner(transactions)]), "replay", ["订单"]).left_out == {"订单": "no such event"}


@pytest.mark.matrix("each_case_and_database")
def test_a_period_includes_the_inbox_records_of_its_first_moment(
    outbox: SqlOutbox, transactions: Transactions, request: pytest.FixtureRequest
) -> None:
    install(outbox.engine, ["inbox"])
    request.addfinalizer(lambda: outbox.run("DELETE FROM pillarbox_inbox_event"))  # The next test shares this inbox.
    transactions.write(lambda connection: insert_records(connection, "mail", ["first"]))

    def scan(since: datetime) -> list[tuple[str, datetime]]:
        return transactions.read(lambda connection: inbox_sql.scan_records(connection, "mail", since, ""))[0]

    ((_, applied_at),) = scan(datetime(2000, 1, 1, tzinfo=UTC))
    assert scan(applied_at) == [("first", applied_at)]
    assert scan(applied_at + timedelta(microseconds=1)) == []


@pytest.mark.matrix("once")
def test_reconcile_pages_through_the_inbox_and_custom_queries_cannot_write(
    outbox: SqlOutbox, transactions: Transactions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox_sql, "SCAN_SIZE", 20)
    install(outbox.engine, ["inbox"])
    messages = [event(key=str(n)) for n in range(45)]
    ids = outbox.add(messages)
    relay = outbox.relay()
    relay.settle(sent=relay.read())
    now = transactions.read(clock.now)
    outbox.run(
        f"INSERT INTO pillarbox_inbox_event SELECT 'stock', event_id, {now} FROM pillarbox_event WHERE id > {ids[4]}",
        "INSERT INTO pillarbox_inbox_effect (effect_id, consumer, event_id, step, state, attempts, token, started_at)"
        f" SELECT event_id, 'stock', event_id, 'pay', 'unknown', 1, '', {now} FROM pillarbox_event"
        f" WHERE id <= {ids[4]}",
    )
    systems = Systems((OutboxAccess("outbox", transactions),), (InboxAccess("own", transactions),))
    report = reconcile(
        systems, Scope(business="SELECT event_id FROM pillarbox_event WHERE recorded_at > :since", grace=0)
    )
    assert (report.read, report.found) == ({"outbox": 45, "business": 45, "inbox": 40, "effect": 5}, {"in_doubt": 5})
    assert [trace(systems, messages[n].event_id).verdict.name for n in (0, 9)] == ["in_doubt", "applied"]
    for sql in (
        "DELETE FROM pillarbox_inbox_event",
        "DROP TABLE pillarbox_inbox_event",
        "SELECT nothing FROM nowhere",
        "SELECT :other",
    ):
        assert [gap.reason[:8] for gap in reconcile(systems, Scope(business=sql)).gaps if gap.failed] == ["[PB-079]"]
    assert transactions.write(lambda c: c.execute(text("DELETE FROM pillarbox_inbox_event")).rowcount) == 40
