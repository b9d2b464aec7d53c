"""A search finds a key's events through the index, however old they are and however many the key has."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from sqlalchemy import Connection, Engine, text
from sqlalchemy.event import listen

from bench.bulk import BulkSpec, bulk
from bench.fill import ANALYZE
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql import events
from pillarbox.db.sql.events import EventFilter
from pillarbox.ops.search.find import SearchResult, find
from pillarbox.ops.search.trace import trace
from pillarbox.ops.sql.systems import OutboxAccess, Systems
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

ROWS_READ = {
    "mysql": "SHOW SESSION STATUS WHERE Variable_name IN ('Handler_read_next', 'Handler_read_prev')",
    "postgresql": "SELECT relname, pg_stat_get_xact_tuples_returned(oid) FROM pg_class WHERE relname ~ '^pillarbox'",
}
SQLITE_INSTRUCTIONS_PER_ROW = 5


@contextmanager
def reading_at_most(limit: int, engine: Engine) -> Iterator[Transactions]:
    """Provide transactions, and fail if their statements read more than `limit` rows in all."""
    counts: list[int] = []

    def read_counter(connection: Connection) -> int:
        with closing(connection.connection.cursor()) as cursor:
            cursor.execute(ROWS_READ[engine.dialect.name])
            return sum(int(value) for _, value in cursor.fetchall())

    def count_instructions(connection: Connection) -> None:
        connection.connection.set_progress_handler(lambda: counts.append(1), SQLITE_INSTRUCTIONS_PER_ROW)

    counted = engine.execution_options()
    if engine.dialect.name == "sqlite":
        listen(counted, "engine_connect", count_instructions)
    else:
        listen(counted, "before_execute", lambda connection, *_: counts.append(-read_counter(connection)))
        listen(counted, "after_execute", lambda connection, *_: counts.append(read_counter(connection)))

    yield Transactions(counted)
    assert 0 < sum(counts) <= limit


def row_ids(result: SearchResult) -> list[int]:
    return [delivery.event.id for delivery in result.deliveries]


def test_an_old_order_is_on_the_first_page(outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "FIRST_WINDOW_SIZE", 4)
    order = outbox.add([event(key="123", aggregate_id="123")])
    outbox.add([event(key="other") for _ in range(20)])
    transactions = Transactions(outbox.engine)

    by_key = find(transactions, EventFilter(key="123"), timeout=0)
    assert row_ids(by_key) == order
    assert by_key.next is None

    for criteria in (EventFilter(aggregate_id="123"), EventFilter(search_term="123")):
        result = find(transactions, criteria, timeout=0)
        assert row_ids(result) == order
        assert result.completed_key == "123"
        assert result.next is not None, "events with other keys can match too"


@pytest.mark.parametrize("limit", [1, 3, 50])
def test_an_aggregate_lists_its_key_first_and_then_each_other_event_once(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(events, "FIRST_WINDOW_SIZE", 2)
    monkeypatch.setattr(events, "KEY_WINDOW_SIZE", 2)
    keys = ["customer", "123", None, "123", "123", "customer"]
    ids = outbox.add([event(key=key, aggregate_id="123") for key in keys])
    outbox.add([event(key="123", aggregate_id="another")])
    transactions = Transactions(outbox.engine)
    criteria = EventFilter(aggregate_id="123")

    page = find(transactions, criteria, limit=limit, timeout=0)
    found = row_ids(page)
    while page.next is not None:
        page = find(transactions, criteria, limit=limit, timeout=0, before=page.next)
        found += row_ids(page)

    assert found == [ids[index] for index in (4, 3, 1, 5, 2, 0)]


@pytest.mark.matrix("once")
@pytest.mark.parametrize("count", [8_000, pytest.param(100_000, marks=pytest.mark.long)])
def test_find_and_trace_read_few_rows_for_a_key_with_many_events(database_url: str, count: int) -> None:
    with closing(SqlOutbox(database_url)) as outbox:
        # The key has the older half of the table, and the newest event.
        newest = 2 * count
        bulk(database_url, BulkSpec(sent=newest, pending=0, destination="orders", payload_bytes=20, keys=1))
        with outbox.engine.begin() as connection:
            connection.execute(text(f"UPDATE pillarbox_event SET event_key = 'busy' WHERE id <= {count}"))
            connection.execute(text(f"UPDATE pillarbox_event SET event_key = 'busy' WHERE id = {newest}"))
            connection.execute(text(ANALYZE[outbox.dialect].format("pillarbox_event")))

        with reading_at_most(3_000, outbox.engine) as transactions:
            assert row_ids(find(transactions, EventFilter(key="busy"), limit=2, timeout=60)) == [newest, count]

        for rare in (EventFilter(key="busy", event_type="rare"), EventFilter(key="busy", error="rare")):
            with reading_at_most(3_000, outbox.engine) as transactions:
                assert find(transactions, rare, timeout=0).next is not None

        for row_id, neighbors in ((2, [1, 2, 3, 4, 5]), (count, [*range(count - 3, count + 1), newest])):
            ((event_id,),) = outbox.rows(f"SELECT event_id FROM pillarbox_event WHERE id = {row_id}")
            with reading_at_most(3_000, outbox.engine) as transactions:
                record = trace(Systems((OutboxAccess("outbox", transactions),)), event_id).facts.outbox
            assert [delivery.event.id for delivery in record.neighbors] == neighbors
