"""Monitoring reads few pages while a consumer has parked almost as many events as it may."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event

from pillarbox.ops.sql.inbox import list_consumers_with_records
from pillarbox.ops.status.monitor import Monitor
from pillarbox.ops.status.wiring import collect_backlog
from pillarbox.support.config import Config
from services.waiting import wait_until
from tests.support.ops.dashboard import DashboardHarness

EVENTS = 95_000
MAX_PAGES = 15_000


def park_events(engine: Engine, keys: int) -> None:
    """Park events of 1 kB. The first event of each key is a dead letter or waits for a retry."""
    key_hash = f"abs(hashint8extended(mod(n, {keys}), 0) / 16)"
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("SET statement_timeout = 0")
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_inbox_hold (key_hash, consumer, source, due_at, scheduled_at, claim, crashes, since)"
            f" SELECT {key_hash}, 'stock', 'orders', CASE WHEN mod(n, 2) = 0 THEN now() + '1 hour' END,"
            f" now(), '', 0, now() FROM generate_series(1, {keys}) n"
        )
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_inbox_parked (key_hash, consumer, key_position, event_id, state,"
            " parked_at, failed_at, size, source, origin, attempts, error, traceback, message_key, headers, payload)"
            f" SELECT {key_hash}, 'stock', n, n,"
            f" CASE WHEN n > {keys} THEN 'HELD' WHEN mod(n, 2) = 0 THEN 'RETRY' ELSE 'DEAD' END, clock_timestamp(),"
            " now(), 1000, 'orders', '', 1, 'KeyError', '', '\"key\"', '{}', CAST(repeat('x', 1000) AS bytea)"
            f" FROM generate_series(1, {EVENTS}) n"
        )
        wait_until(partial(vacuum_tables, connection), what="VACUUM to mark all pages as visible")


def vacuum_tables(connection: Connection) -> bool:
    """Return whether VACUUM could mark all pages of the parked events as visible, which index-only scans need.

    An older snapshot prevents that, and a background worker of the server can hold one at any time.
    """
    connection.exec_driver_sql("VACUUM ANALYZE pillarbox_inbox_hold, pillarbox_inbox_parked")
    query = "SELECT relallvisible = relpages FROM pg_class WHERE oid = 'pillarbox_inbox_parked'::regclass"
    return bool(connection.exec_driver_sql(query).scalar_one())


def count_pages(engine: Engine, read: Callable[[], object]) -> int:
    """Return the pages that the queries of `read` on the inbox's tables access, according to EXPLAIN."""
    queries = []

    def record(_connection: Any, _cursor: Any, sql: str, parameters: Any, *_: Any) -> None:
        if "inbox_" in sql:
            queries.append((sql, parameters))

    event.listen(Engine, "after_cursor_execute", record)
    try:
        read()
    finally:
        event.remove(Engine, "after_cursor_execute", record)
    with engine.connect() as connection:
        plans = [
            connection.exec_driver_sql(
                f"EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) {sql}", parameters
            ).scalar_one()[0]["Plan"]
            for sql, parameters in queries
        ]
    return sum(plan[f"{kind} Blocks"] for plan in plans for kind in ("Shared Hit", "Shared Read", "Temp Read"))


@pytest.mark.services
@pytest.mark.parametrize("dashboard", ["postgres"], indirect=True)
def test_listing_the_consumers_does_not_scan_their_inbox_records(dashboard: DashboardHarness) -> None:
    with dashboard.engine.begin() as connection:
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)"
            " SELECT name, md5(n::text), now() FROM unnest(ARRAY['mail', 'stock']) name, generate_series(1, 10000) n"
        )
        connection.exec_driver_sql("ANALYZE pillarbox_inbox_event")

    def list_consumers() -> None:
        with dashboard.engine.connect() as connection:
            assert sorted(list_consumers_with_records(connection)) == ["mail", "stock"]

    assert 0 < count_pages(dashboard.engine, list_consumers) <= 30  # The table has about 200 pages.


@pytest.mark.long
@pytest.mark.services
@pytest.mark.parametrize("dashboard", ["postgres"], indirect=True)
@pytest.mark.parametrize("keys", [EVENTS, *(pytest.param(keys, marks=pytest.mark.long) for keys in (10, 5_000))])
def test_status_a_scrape_and_the_dashboard_read_few_pages(dashboard: DashboardHarness, keys: int) -> None:
    park_events(dashboard.engine, keys)
    dashboard.add(*"abc" * 10)
    dashboard.relay().run(until_empty=True)
    facts = Monitor(dashboard.engine).status().facts
    assert (facts.total_counts.waiting, facts.total_counts.dead_letters) == (EVENTS - keys // 2, keys // 2)
    readers = {
        "status": Monitor(dashboard.engine).status,
        "scrape": partial(collect_backlog, Config(database=dashboard.shop.database)),
        **{screen: partial(dashboard.open, screen) for screen in ("now", "events", "failures", "waiting")},
    }
    pages = {name: count_pages(dashboard.engine, read) for name, read in readers.items()}
    print(pages)
    assert all(0 < count <= MAX_PAGES for count in pages.values()), pages
