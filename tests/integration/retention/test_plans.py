"""Rows examined by each statement of a pruner, over many rows that cannot go: no more than its batch."""

import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import Connection, event

from pillarbox.db.event_rows import delete_events, delete_receipts
from pillarbox.relay.polling.immediate_pruning import delete_sent_events
from pillarbox.retention.policy import RetentionPeriods
from pillarbox.retention.selection import (
    PruneScope,
    find_prunable_dead,
    find_prunable_sent,
    read_scope,
    scan_dead_letters,
    scan_receipts,
)
from tests.integration.relay.polling.test_plans import rows_in_plan
from tests.servers import DATABASES, fresh_database
from tests.services_fixtures import _need
from tests.sql_outbox import SqlOutbox

Action = Callable[[Connection], object]

CROWD = 32_768
BATCH = 500
LOOK_UPS = 200  # the ends of ranges in 16 partitions and 5 states, and the bisection

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database")]
on_mysql = pytest.mark.parametrize("crowded", [name for name in DATABASES if name != "postgres"], indirect=True)
on_postgres = pytest.mark.parametrize("crowded", ["postgres"], indirect=True)


@pytest.fixture(scope="module")
def crowded(request: pytest.FixtureRequest) -> Iterator[SqlOutbox]:
    """In the order of their ids: 32,768 dead events, as many sent ones, as many pending ones; statistics know none."""
    with fresh_database(_need(request, request.param).url) as url:
        outbox = SqlOutbox(url)
        with outbox.engine.begin() as connection:
            crowd(connection)
        yield outbox
        outbox.close()


def crowd(connection: Connection) -> None:
    say = connection.exec_driver_sql
    past = "timestamptz '2000-01-01'" if connection.dialect.name == "postgresql" else "'2000-01-01'"
    if connection.dialect.name == "postgresql":
        for table in ("outbox_event", "outbox_ready", "outbox_parked", "outbox_receipt"):
            say(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        say("ANALYZE")
    columns = "id, event_id, event_type, schema_version, destination, content_type, payload, occurred_at, recorded_at"
    say(f"INSERT INTO outbox_event ({columns}) VALUES (1, 'e1', 'x', 1, 'orders', 'text/plain', 'p', {past}, {past})")
    size = 1
    while size < 4 * CROWD:
        say(
            f"INSERT INTO outbox_event ({columns}) SELECT id + {size}, CONCAT('e', id + {size}), event_type, 1,"
            " destination, content_type, payload, occurred_at, recorded_at FROM outbox_event"
        )
        size *= 2
    first, second, third = (f"id > {n * CROWD} AND id <= {(n + 1) * CROWD}" for n in range(3))
    say(
        "INSERT INTO outbox_parked (partition_no, id, destination_no, key_hash, state, due_at, attempts, error, error_at)"
        f" SELECT id %% 16, id, 0, id, 'DEAD', NULL, 1, '', {past} FROM outbox_event WHERE {first}"
    )
    say(
        f"INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token) SELECT id, 0, {past}, 'r', 1 FROM outbox_event"
        f" WHERE {second}"
    )
    say(
        "INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash)"
        f" SELECT id %% 16, id, 0, id FROM outbox_event WHERE {third}"
    )


def actions(connection: Connection) -> Iterator[tuple[str, Action, int]]:
    """Name, what to do, and how many rows it may examine; MySQL counts the list of keys itself twice."""
    found: list[PruneScope] = []

    yield "bounds", lambda c: found.append(read_scope(c, RetentionPeriods(0, 0))), LOOK_UPS
    limits = found[0]
    yield "walk", lambda c: scan_receipts(c, 0, limits, BATCH), BATCH
    seen = scan_receipts(connection, 0, limits, BATCH)
    assert (len(seen), seen[0].id) == (BATCH, CROWD + 1)
    yield "lock and look", lambda c: find_prunable_sent(c, seen, limits, lock=True), 3 * BATCH + LOOK_UPS
    ids = [one.id for one in find_prunable_sent(connection, seen, limits, lock=True).events]
    assert len(ids) == BATCH
    yield "remove events", lambda c: delete_events(c, ids), 6 * BATCH
    yield "remove receipts", lambda c: delete_receipts(c, dict.fromkeys(ids, 1)), 4 * BATCH
    yield (
        "remove at settlement",
        lambda c: delete_sent_events(c, [(n, 0) for n in ids], 16, limits.lock_clause),
        8 * BATCH + 2,
    )
    yield "walk the dead", lambda c: scan_dead_letters(c, "DEAD", 0, limits, BATCH), BATCH
    dead = [number for number, _ in scan_dead_letters(connection, "DEAD", 0, limits, BATCH)]
    yield "lock the dead", lambda c: find_prunable_dead(c, dead, limits, lock=True), 12 * BATCH + LOOK_UPS


@on_mysql
def test_no_statement_examines_more_rows_than_its_batch_on_mysql(crowded: SqlOutbox) -> None:
    """C046: by the server's own counters."""
    examined: dict[str, tuple[int, int]] = {}
    with crowded.engine.connect() as connection:
        for name, act, most in actions(connection):
            for _ in range(2):  # the first use of a table reads the data dictionary, which is counted, too
                before = handler_reads(connection)
                with connection.begin_nested() as savepoint:
                    act(connection)
                    savepoint.rollback()
            examined[name] = (handler_reads(connection) - before, most)
        connection.rollback()
    assert {name: found for name, found in examined.items() if found[0] > found[1] + 20} == {}


@on_postgres
def test_no_statement_examines_more_rows_than_its_batch_on_postgresql(crowded: SqlOutbox) -> None:
    """C046: by EXPLAIN ANALYZE of the very statements, with statistics that say the tables are empty."""
    examined: dict[str, tuple[int, int]] = {}
    with crowded.engine.connect() as connection:
        for name, act, most in actions(connection):
            examined[name] = (sum(rows_in_plan(one) for one in plans_of(connection, act)), most)
        connection.rollback()
    assert {name: found for name, found in examined.items() if found[0] > found[1] + 20} == {}


def handler_reads(connection: Connection) -> int:
    rows = connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Handler_read%%'").all()
    return sum(int(value) for _, value in rows)


def plans_of(connection: Connection, act: Action) -> list[Any]:
    """What ``act`` executes, explained. It is undone before, so that EXPLAIN ANALYZE meets the same rows."""
    heard: list[tuple[str, Any]] = []

    def listen(_connection: object, _cursor: object, statement: str, parameters: Any, *_rest: object) -> None:
        if re.match("WITH|SELECT [^s]|INSERT|UPDATE|DELETE", statement) and "CAST(clock_timestamp" not in statement:
            heard.append((statement, parameters))

    event.listen(connection.engine, "before_cursor_execute", listen)
    with connection.begin_nested() as savepoint:
        act(connection)
        savepoint.rollback()
    event.remove(connection.engine, "before_cursor_execute", listen)
    return [
        connection.exec_driver_sql(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", given).scalar_one() for sql, given in heard
    ]
