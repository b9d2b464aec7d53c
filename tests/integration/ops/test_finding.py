"""The statements of find, trace, requeue, replay and reconcile, on every database."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone

import pytest
from sqlalchemy import text

from pillarbox import install
from pillarbox.db import clock
from pillarbox.db.transactions import Transactions
from pillarbox.events.destination import Destination
from pillarbox.ops import dead_letters, holds, requeue
from pillarbox.ops.find import find
from pillarbox.ops.reconcile import Scope, reconcile
from pillarbox.ops.sql import events
from pillarbox.ops.sql import inbox as inbox_sql
from pillarbox.ops.sql.dead_letters import RelayDeadLetterFilter, iter_dead_rows
from pillarbox.ops.sql.deliveries import deliveries_of
from pillarbox.ops.sql.events import EventFilter
from pillarbox.ops.sql.repair import replay_rows
from pillarbox.ops.systems import InboxAccess, OutboxAccess, Systems
from pillarbox.ops.trace import trace
from pillarbox_lab.conformance.store_harness import event, hold_on, park
from tests.sql_outbox import SqlOutbox

WHO = {"by": "ann", "reason": "mended"}


@pytest.fixture
def tables(outbox: SqlOutbox) -> Transactions:
    return Transactions(outbox.engine)


def give_up(outbox: SqlOutbox, error: str = "permanent: no") -> None:
    relay = outbox.relay()
    relay.store.move_due(relay.leases, 1_000)
    relay.settle(parked=[park(one, "DEAD", error=error) for one in relay.read()])
    relay.leave()


def found_ids(tables: Transactions, **query: object) -> list[int]:
    return [one.event.id for one in find(tables, EventFilter(**query), timeout=60).deliveries]


def test_each_field_finds_its_events_the_newest_first(outbox: SqlOutbox, tables: Transactions) -> None:
    first = event(key="ключ")
    (a,) = outbox.add([first])
    give_up(outbox, "100% full")
    b, c, d = outbox.add([event(key="ключ", event_type="rare"), event(aggregate_id="8"), event(aggregate_type="x")])
    for day, number in enumerate((a, b, c, d), 1):
        outbox.run(f"UPDATE outbox_event SET recorded_at = '2020-01-0{day} 12:00:00' WHERE id = {number}")
    assert found_ids(tables, key="ключ") == [b, a]
    assert found_ids(tables, event_type="rare") == [b]
    assert found_ids(tables, aggregate_type="thing", aggregate_id="7") == [b, a]
    assert found_ids(tables, event_id=first.event_id.upper()) == found_ids(tables, error="0% f") == [a]
    assert found_ids(tables, error="1%") == []
    east = timezone(timedelta(hours=8))
    assert found_ids(tables, since=datetime(2020, 1, 2, 19, tzinfo=east), until=datetime(2020, 1, 4, tzinfo=UTC)) == [
        c,
        b,
    ]


@pytest.mark.parametrize("limit", [1, 50])
def test_a_search_says_how_far_it_came_and_goes_on_there(
    outbox: SqlOutbox, tables: Transactions, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(events, "FIRST_WINDOW_SIZE", 4)
    ids = outbox.add([event(key=str(n % 2)) for n in range(12)])
    pages = [find(tables, EventFilter(key="0"), limit=limit, timeout=0)]
    while pages[-1].next is not None:
        assert pages[-1].searched_back_to is not None
        pages.append(find(tables, EventFilter(key="0"), limit=limit, timeout=0, before=pages[-1].next))
    assert len(pages) >= 3
    assert [one.event.id for page in pages for one in page.deliveries] == ids[::2][::-1]


def test_two_operators_put_one_lost_destination_back_once(outbox: SqlOutbox, tables: Transactions) -> None:
    ids = outbox.add([event(key=str(n)) for n in range(5)], [Destination("", "queue")])
    outbox.run("DELETE FROM outbox_ready WHERE destination_no = 1")
    relay = outbox.relay()
    relay.settle(sent=relay.read())
    seen = [*requeue.find_orphans(tables)]
    with ThreadPoolExecutor(2) as both:
        assert sorted(both.map(lambda _: requeue.requeue(tables, seen, **WHO).requeued, "ab")) == [0, 5]
    assert outbox.states() == {
        (n, destination_no): state for n in ids for destination_no, state in enumerate(("SENT", "RETRY"))
    }


def test_an_event_that_is_pruned_while_it_is_looked_at_is_no_orphan(outbox: SqlOutbox, tables: Transactions) -> None:
    ids = outbox.add([event()])
    rows = tables.read(lambda c: events.get_by_row_ids(c, ids))
    outbox.run("DELETE FROM outbox_ready", "DELETE FROM outbox_event")
    assert tables.read(lambda c: deliveries_of(c, rows)) == []


def test_a_held_event_shows_its_head_and_goes_on_when_that_is_requeued(outbox: SqlOutbox, tables: Transactions) -> None:
    outbox.add([event(key="a b"), event(key="a b")])
    relay = outbox.relay()
    head, behind = relay.read()
    relay.settle(parked=[park(head, "DEAD"), park(behind, "HELD")], holds=[hold_on(head, "dead")])
    found = trace(Systems((OutboxAccess("outbox", tables),)), behind.message.event_id)
    assert found.verdict.command == "pillarbox holds list --key 'a b'"
    assert [one.state for one in found.facts.outbox.neighbors] == ["DEAD", "HELD"]
    assert found.facts.outbox.content.payload == behind.message.payload
    with outbox.engine.connect() as connection:
        pages = [holds.list_holds(connection, destination=None, limit=9, key=key) for key in ("a b", "other")]
    assert [(len(page.keys), page.total) for page in pages] == [(1, 1), (0, 0)]
    outbox.run("DELETE FROM outbox_parked WHERE state = 'DEAD'")
    assert requeue.requeue(tables, requeue.find_orphans(tables), **WHO).requeued == 1
    assert outbox.rows("SELECT mode FROM outbox_hold") == [("drain",)]


def test_a_replay_takes_neither_what_died_since_nor_what_died_again(outbox: SqlOutbox, tables: Transactions) -> None:
    ids = outbox.add([event(key=str(n)) for n in range(4)])
    give_up(outbox, "unknown: timed out")
    letters = tables.read(lambda c: dead_letters.take_snapshot(c, RelayDeadLetterFilter()))
    assert sum(dead_letters.replay(tables, letters[:1], by="bert", reason="quicker")) == 1
    (new,) = outbox.add([event()])
    give_up(outbox)
    assert dead_letters.wait_for_first(tables, letters, 60).error == "permanent: no"
    assert sum(dead_letters.replay(tables, letters, **WHO)) == 3
    left = tables.read(lambda c: dead_letters.take_snapshot(c, RelayDeadLetterFilter()))
    assert ([*left.row_ids], left.possibly_delivered) == ([ids[0], new], 1)
    assert tables.read(lambda c: dead_letters.look_up_names(c, ["订单"])).not_dead == {"订单": "no such event"}


def test_marks_and_effects_are_read_across_their_pages_and_a_query_cannot_write(
    outbox: SqlOutbox, tables: Transactions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox_sql, "SCAN_SIZE", 20)
    install(outbox.engine, ["inbox"])
    messages = [event(key=str(n)) for n in range(45)]
    ids = outbox.add(messages)
    relay = outbox.relay()
    relay.settle(sent=relay.read())
    now = tables.read(clock.now)
    outbox.run(
        f"INSERT INTO inbox_event SELECT 'stock', event_id, {now} FROM outbox_event WHERE id > {ids[4]}",
        "INSERT INTO inbox_effect (effect_id, consumer, event_id, step, state, attempts, claim, started_at)"
        f" SELECT event_id, 'stock', event_id, 'pay', 'unknown', 1, '', {now} FROM outbox_event WHERE id <= {ids[4]}",
    )
    places = Systems((OutboxAccess("outbox", tables),), (InboxAccess("own", tables),))
    report = reconcile(places, Scope(business="SELECT event_id FROM outbox_event WHERE recorded_at > :since", grace=0))
    assert (report.read, report.found) == ({"outbox": 45, "business": 45, "inbox": 40, "effect": 5}, {"in_doubt": 5})
    assert [trace(places, messages[n].event_id).verdict.name for n in (0, 9)] == ["in_doubt", "applied"]
    for sql in ("DELETE FROM inbox_event", "DROP TABLE inbox_event", "SELECT nothing FROM nowhere", "SELECT :other"):
        assert [gap.reason[:8] for gap in reconcile(places, Scope(business=sql)).gaps if gap.failed] == ["[PB-079]"]
    assert tables.write(lambda c: c.execute(text("DELETE FROM inbox_event")).rowcount) == 40


ROWS_READ = {
    "mysql": "SHOW SESSION STATUS LIKE 'Handler_read_next'",
    "postgresql": "SELECT 0, SUM(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index"
    " WHERE indrelid = CAST('outbox_parked' AS regclass)",
}


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["mysql", "postgres"], indirect=True)
def test_a_page_and_its_replay_do_not_read_all_dead_letters(database_url: str) -> None:
    with closing(SqlOutbox(database_url)) as outbox:
        outbox.add([event() for _ in range(20_000)])
        outbox.run(
            "INSERT INTO outbox_parked (partition_no, key_hash, id, destination_no, state, attempts, error, error_at)"
            " SELECT MOD(id, 16), id, id, 0, 'DEAD', 1, 'no', recorded_at FROM outbox_event"
        )
        with outbox.engine.begin() as connection:
            _, before = connection.execute(text(ROWS_READ[outbox.dialect])).one()
            names = [
                one.event_id for one in dead_letters.read_page(connection, RelayDeadLetterFilter(), limit=200).letters
            ]
            assert replay_rows(connection, [*iter_dead_rows(connection, names)], **WHO) == 200
            _, after = connection.execute(text(ROWS_READ[outbox.dialect])).one()
    assert 200 <= int(after) - int(before) < 5_000
