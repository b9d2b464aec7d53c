"""The relay's frequent statements read only the rows they need, even with large tables and outdated statistics."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import Connection, Engine
from sqlalchemy import event as sqlalchemy_event

from pillarbox.core.relay.sql.parked import SCAN_PAGE_SIZE
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import Span
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.partitions import hash_of
from pillarbox_lab.conformance.store_harness import ManualRelay, hold_on, ordering_key_of, park
from pillarbox_lab.conformance.store_harness import event as message
from services.access import DATABASES, fresh_database
from tests.support.databases.query_plans import rows_in_plan
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.plugins.services_fixtures import require_server

ROWS_PER_STATE = 20_000
BATCH = 200
MAX_ROWS = 40  # the most rows that any statement other than the read affects

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database")]


class LargeOutbox:
    """An outbox with 20,000 ready rows, 20,000 dead letters, 18,000 held events, 1,000 holds and 2,000 retries."""

    def __init__(self, url: str) -> None:
        self.outbox = SqlOutbox(url)
        self.dialect = self.outbox.dialect
        self.engine = create_own_engine(url)
        with self.outbox.engine.begin() as connection:
            fill_tables(connection)
        self.store = SqlStore(self.engine, relay_id="a", lease=600.0)
        self.relay = ManualRelay(self.store, 600.0).enter()
        self.spans = [Span(number, 0) for number in range(16)]
        self.store.read(self.spans, BATCH, 10**7, ())

    def close(self) -> None:
        self.store.close()
        self.outbox.close()


@pytest.fixture(scope="module", params=DATABASES)
def large_outbox(request: pytest.FixtureRequest) -> Iterator[LargeOutbox]:
    with fresh_database(require_server(request, request.param).url) as url:
        large = LargeOutbox(url)
        yield large
        large.close()


def fill_tables(connection: Connection) -> None:
    postgres = connection.dialect.name == "postgresql"
    if postgres:  # analyze only the empty tables, as after a quiet night
        for table in ("pillarbox_ready", "pillarbox_parked", "pillarbox_event", "pillarbox_hold"):
            connection.exec_driver_sql(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        connection.exec_driver_sql("ANALYZE")
    past, future = "'2000-01-01'", "'2100-01-01'"
    if postgres:
        past, future = f"timestamptz {past}", f"timestamptz {future}"
    columns = "id, event_id, event_type, schema_version, destination, content_type, payload, occurred_at, recorded_at"
    rest = f"'t', 1, 'things', 'text/plain', 'x', {past}, {past}"
    into_events = f"INSERT INTO pillarbox_event ({columns})"
    connection.exec_driver_sql(f"{into_events} VALUES (1, 'e1', {rest})")
    size = 1
    while size < 3 * ROWS_PER_STATE:
        grow = min(size, 3 * ROWS_PER_STATE - size)
        more = f"SELECT id + {size}, CONCAT('e', id + {size}), {rest} FROM pillarbox_event WHERE id <= {grow}"
        connection.exec_driver_sql(f"{into_events} {more}")
        size += grow
    if postgres:
        connection.exec_driver_sql(
            f"SELECT setval(pg_get_serial_sequence('pillarbox_event', 'id'), {3 * ROWS_PER_STATE + 1})"
        )
    destination_hash = hash_of("things")
    connection.exec_driver_sql(
        "INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash)"
        f" SELECT id %% 16, id, 0, id FROM pillarbox_event WHERE id <= {ROWS_PER_STATE}"
    )
    parked = (
        "INSERT INTO pillarbox_parked (partition_no, id, destination_no, key_hash, state, due_at, attempts,"
        " destination_hash, error, error_at) "
    )
    for first, state, due, count, key_hash in (
        (ROWS_PER_STATE, "DEAD", "NULL", ROWS_PER_STATE, "id"),
        (2 * ROWS_PER_STATE, "HELD", "NULL", ROWS_PER_STATE - 2_000, f"{ROWS_PER_STATE + 16} + id %% 976"),
        (3 * ROWS_PER_STATE - 2_000, "RETRY", future, 2_000, "id"),
    ):
        connection.exec_driver_sql(
            f"{parked} SELECT id %% 16, id, 0, {key_hash}, '{state}', {due}, 1, {destination_hash}, '', {past}"
            f" FROM pillarbox_event WHERE id > {first} AND id <= {first + count}"
        )
    connection.exec_driver_sql(
        "INSERT INTO pillarbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since,"
        " destination, reason)"
        f" SELECT id %% 16, id, {destination_hash}, 'dead', id, {past}, 'things', '' FROM pillarbox_event"
        f" WHERE id > {ROWS_PER_STATE} AND id <= {ROWS_PER_STATE + 1_000}"
    )


Action = Callable[[], object]


def actions(large: LargeOutbox) -> Iterator[tuple[str, Action, int]]:
    """Yield each action with its name and the number of rows it may examine in addition to SLACK."""
    store, relay, spans = large.store, large.relay, large.spans
    yield "claim", lambda: (store.release(relay.progress(relay.owned)), relay.acquire()), 6 * 16 + 1_000
    yield "renew", lambda: store.renew(600.0, relay.leases), 3 * 16
    yield "read", lambda: store.read(spans, BATCH, 10**7, ()), 2 * BATCH
    yield (
        "read from a high watermark",
        lambda: store.read([Span(n, ROWS_PER_STATE - 640) for n in range(16)], BATCH, 10**7, ()),
        2 * BATCH,
    )
    yield "poll", lambda: store.has_work(spans), 16
    yield "poll without work", lambda: store.has_work([Span(n, 10**9) for n in range(16)]), 0
    pages = 16 * SCAN_PAGE_SIZE * 5  # each row: one read, two in temporary tables, two hold lookups
    yield "stragglers", lambda: store.find_stragglers([Span(n, 50) for n in range(16)]), 16 + pages
    yield "no stragglers", lambda: store.find_stragglers(spans), pages
    yield "nothing due", lambda: store.move_due(relay.leases, MAX_ROWS), 0
    large.outbox.add([message(key="one") for _ in range(MAX_ROWS)])
    deliveries = list(store.read([Span(n, 3 * ROWS_PER_STATE) for n in range(16)], BATCH, 10**7, ()).deliveries)
    assert len(deliveries) == MAX_ROWS
    holds = [hold_on(deliveries[0], "backoff", 1e9)]
    yield (
        "park",
        lambda: relay.settle(parked=[park(delivery, "HELD") for delivery in deliveries], holds=holds),
        4 * MAX_ROWS,
    )
    ordering_key = ordering_key_of(deliveries[0])
    yield "read parked", lambda: store.read_parked(ordering_key, MAX_ROWS, 10**7), 2 * MAX_ROWS
    yield "drain", lambda: relay.settle(sent_parked=deliveries, freed=[ordering_key]), 3 * MAX_ROWS
    deliveries = list(store.read(spans, MAX_ROWS, 10**7, ()).deliveries)
    yield "settle", lambda: relay.settle(sent=deliveries), 3 * MAX_ROWS
    deliveries = list(store.read(spans, MAX_ROWS, 10**7, ()).deliveries)
    yield (
        "schedule retries",
        lambda: relay.settle(parked=[park(delivery, "RETRY", 0.0) for delivery in deliveries]),
        3 * MAX_ROWS,
    )
    yield "move due", lambda: store.move_due(relay.leases, MAX_ROWS), 8 * MAX_ROWS


SLACK = 120  # partitions, relays and range boundaries


@pytest.mark.long
def test_no_statement_examines_more_rows_than_it_needs(large_outbox: LargeOutbox) -> None:
    """The rows are counted by MySQL's Handler_read counters, or by EXPLAIN ANALYZE on PostgreSQL."""
    examined: dict[str, tuple[int, int]] = {}
    for name, action, limit in actions(large_outbox):
        count = examined_by(large_outbox, action)
        examined[name] = (count, limit)
    assert {name: counts for name, counts in examined.items() if counts[0] > counts[1] + SLACK} == {}


@pytest.mark.parametrize("statistics", ["SELECT 1", "ANALYZE"], ids=["no statistics", "analyzed"])
def test_a_plan_for_a_nearly_empty_outbox_looks_up_each_event_by_its_id(postgres_url: str, statistics: str) -> None:
    """PostgreSQL keeps that plan. If it compared each ready row with every event, a later backlog would be slow."""
    engine = create_own_engine(postgres_url)
    with closing(SqlOutbox(postgres_url)) as outbox, closing(SqlStore(engine, relay_id="a", lease=600.0)) as store:
        ManualRelay(store, 600.0).enter()
        outbox.add([message(key="one")])
        with outbox.engine.begin() as connection:
            connection.exec_driver_sql(statistics)
        statements = statements_of(engine, lambda: store.read([Span(n, 0) for n in range(16)], BATCH, 10**7, ()))
    engine.dispose()
    (plan,) = (plan for statement, _, plan in statements if "pillarbox_event" in statement)
    assert "Join Filter" not in json.dumps(plan)


def examined_by(large: LargeOutbox, action: Action) -> int:
    if large.dialect == "postgresql":
        return sum(rows_in_plan(plan) for *_, plan in statements_of(large.engine, action))
    before = handler_reads(large)
    action()
    return handler_reads(large) - before


def handler_reads(large: LargeOutbox) -> int:
    """Return the number of rows that the store's connection has read."""
    rows = large.store.database.read(
        lambda connection: connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Handler_read%%'").all()
    )
    return sum(int(value) for _, value in rows)


def statements_of(engine: Engine, action: Action) -> list[tuple[str, Any, Any]]:
    """Return the action's statements with their parameters and plans. Each plan is taken just before execution."""
    statements: list[tuple[str, Any, Any]] = []

    def listen(connection: Connection, cursor: Any, statement: str, parameters: Any, *rest: object) -> None:
        if not re.match("WITH|SELECT|INSERT|UPDATE|DELETE", statement) or (statements and statements[-1][0] == "busy"):
            return
        if isinstance(parameters, list):  # a multi-row INSERT, which reads no rows
            return
        statements.append(("busy", None, None))
        driver = connection.connection.driver_connection
        with driver.transaction(force_rollback=True), driver.cursor() as explain_cursor:
            explain_cursor.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {statement}", parameters)
            statements[-1] = (statement, parameters, explain_cursor.fetchone()[0])

    sqlalchemy_event.listen(engine, "before_cursor_execute", listen)
    try:
        action()
    finally:
        sqlalchemy_event.remove(engine, "before_cursor_execute", listen)
    assert statements
    return statements
