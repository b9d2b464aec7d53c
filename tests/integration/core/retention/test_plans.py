"""Each statement of the pruner examines a number of rows proportional to its batch, however large the tables are."""

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Connection, event

from pillarbox.core.retention.archive import copy_to_archive, create_archive, load_for_archive
from pillarbox.core.retention.policy import RetentionPeriods
from pillarbox.core.retention.selection import (
    PruneScope,
    find_prunable_dead,
    find_prunable_sent,
    read_scope,
    scan_dead_letters,
    scan_receipts,
)
from pillarbox.db.queries.event_rows import delete_events, delete_receipts
from services.access import DATABASES, fresh_database
from tests.support.databases.query_plans import rows_in_plan
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.plugins.services_fixtures import require_server

Action = Callable[[Connection], object]

ROWS_PER_STATE = 32_768
BATCH = 500
FIXED_LOOKUPS = 200  # the range boundaries of 16 partitions and 5 states, and the binary search

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database")]
on_mysql = pytest.mark.parametrize("large_outbox", [name for name in DATABASES if name != "postgres"], indirect=True)
on_postgres = pytest.mark.parametrize("large_outbox", ["postgres"], indirect=True)


@pytest.fixture(scope="module")
def large_outbox(request: pytest.FixtureRequest) -> Iterator[SqlOutbox]:
    """Yield an outbox with 32,768 dead, sent and pending events each, in that order, and outdated statistics."""
    with fresh_database(require_server(request, request.param).url) as url:
        outbox = SqlOutbox(url)
        with outbox.engine.begin() as connection:
            create_archive(connection)
            fill_tables(connection)
        yield outbox
        outbox.close()


def fill_tables(connection: Connection) -> None:
    execute = connection.exec_driver_sql
    past = "timestamptz '2000-01-01'" if connection.dialect.name == "postgresql" else "'2000-01-01'"
    if connection.dialect.name == "postgresql":
        for table in ("pillarbox_event", "pillarbox_ready", "pillarbox_parked", "pillarbox_receipt"):
            execute(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        execute("ANALYZE")
    columns = "id, event_id, event_type, schema_version, destination, content_type, payload, occurred_at, recorded_at"
    execute(
        f"INSERT INTO pillarbox_event ({columns}) VALUES (1, 'e1', 'x', 1, 'orders', 'text/plain', 'p', {past}, {past})"
    )
    size = 1
    while size < 4 * ROWS_PER_STATE:
        execute(
            f"INSERT INTO pillarbox_event ({columns}) SELECT id + {size}, CONCAT('e', id + {size}), event_type, 1,"
            " destination, content_type, payload, occurred_at, recorded_at FROM pillarbox_event"
        )
        size *= 2
    first, second, third = (f"id > {n * ROWS_PER_STATE} AND id <= {(n + 1) * ROWS_PER_STATE}" for n in range(3))
    execute(
        "INSERT INTO pillarbox_parked"
        " (partition_no, id, destination_no, key_hash, state, due_at, attempts, error, error_at)"
        f" SELECT id %% 16, id, 0, id, 'DEAD', NULL, 1, '', {past} FROM pillarbox_event WHERE {first}"
    )
    execute(
        "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token)"
        f" SELECT id, 0, {past}, 'r', 1 FROM pillarbox_event WHERE {second}"
    )
    execute(
        "INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash)"
        f" SELECT id %% 16, id, 0, id FROM pillarbox_event WHERE {third}"
    )


def actions(connection: Connection) -> Iterator[tuple[str, Action, int]]:
    """Yield each action with its name and its limit of examined rows. MySQL counts a list of keys twice."""
    scopes: list[PruneScope] = []

    yield "read scope", lambda c: scopes.append(read_scope(c, RetentionPeriods(0, 0))), FIXED_LOOKUPS
    scope = scopes[0]
    yield "scan receipts", lambda c: scan_receipts(c, 0, scope, BATCH), BATCH
    receipts = scan_receipts(connection, 0, scope, BATCH)
    assert (len(receipts), receipts[0].id) == (BATCH, ROWS_PER_STATE + 1)
    yield "lock sent events", lambda c: find_prunable_sent(c, receipts, scope, lock=True), 3 * BATCH + FIXED_LOOKUPS
    ids = [event_row.id for event_row in find_prunable_sent(connection, receipts, scope, lock=True).events]
    assert len(ids) == BATCH
    yield "remove events", lambda c: delete_events(c, ids), 6 * BATCH
    yield "remove receipts", lambda c: delete_receipts(c, dict.fromkeys(ids, 1)), 4 * BATCH
    yield "scan dead letters", lambda c: scan_dead_letters(c, "DEAD", 0, scope, BATCH), BATCH
    dead = [number for number, _ in scan_dead_letters(connection, "DEAD", 0, scope, BATCH)]
    yield "lock dead letters", lambda c: find_prunable_dead(c, dead, scope, lock=True), 12 * BATCH + FIXED_LOOKUPS
    for name, batch in (("sent events", ids), ("dead letters", dead)):
        yield f"copy {name} to the archive", partial(copy_to_archive, ids=batch), 16 * BATCH
        yield f"load {name} for an archive function", partial(load_for_archive, ids=batch), 12 * BATCH


@pytest.mark.long
@on_mysql
def test_no_statement_examines_more_rows_than_its_batch_on_mysql(large_outbox: SqlOutbox) -> None:
    """The rows are counted by the server's Handler_read counters."""
    examined: dict[str, tuple[int, int]] = {}
    with large_outbox.engine.connect() as connection:
        for name, action, limit in actions(connection):
            for _ in range(2):  # the first use of a table also counts reads of the data dictionary
                before = handler_reads(connection)
                with connection.begin_nested() as savepoint:
                    action(connection)
                    savepoint.rollback()
            examined[name] = (handler_reads(connection) - before, limit)
        connection.rollback()
    assert {name: counts for name, counts in examined.items() if counts[0] > counts[1] + 20} == {}


@on_postgres
def test_no_statement_examines_more_rows_than_its_batch_on_postgresql(large_outbox: SqlOutbox) -> None:
    """The rows are counted by EXPLAIN ANALYZE, while the statistics describe empty tables."""
    examined: dict[str, tuple[int, int]] = {}
    with large_outbox.engine.connect() as connection:
        for name, action, limit in actions(connection):
            examined[name] = (sum(rows_in_plan(plan) for plan in plans_of(connection, action)), limit)
        connection.rollback()
    assert {name: counts for name, counts in examined.items() if counts[0] > counts[1] + 20} == {}


def handler_reads(connection: Connection) -> int:
    rows = connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Handler_read%%'").all()
    return sum(int(value) for _, value in rows)


def plans_of(connection: Connection, action: Action) -> list[Any]:
    """Return the plans of the action's statements. The action is rolled back first, so EXPLAIN sees the same rows."""
    statements: list[tuple[str, Any]] = []

    def listen(_connection: object, _cursor: object, statement: str, parameters: Any, *_rest: object) -> None:
        if re.match("WITH|SELECT [^s]|INSERT|UPDATE|DELETE", statement) and "CAST(clock_timestamp" not in statement:
            statements.append((statement, parameters))

    event.listen(connection.engine, "before_cursor_execute", listen)
    with connection.begin_nested() as savepoint:
        action(connection)
        savepoint.rollback()
    event.remove(connection.engine, "before_cursor_execute", listen)
    return [
        connection.exec_driver_sql(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", parameters).scalar_one()
        for sql, parameters in statements
    ]
