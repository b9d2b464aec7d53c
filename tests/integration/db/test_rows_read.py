"""No statement reads more rows because the tables have grown.

The test fills the tables, runs an application and the commands, and counts the rows that each statement reads. To cover
a new feature, use it in `tests/support/rows_read/scenario.py`.
"""

import pkgutil
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.exc import OperationalError

from pillarbox import install
from pillarbox.cli.app import SECTIONS
from pillarbox.core.inbox.sql.records import find_applied
from pillarbox.core.retention.sql.archive import create_archive
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.dialects import dialect_of
from pillarbox.db.markers import Priority
from pillarbox.db.sql.event_rows import find_queued_ids
from pillarbox.ops.doctor.sql.commits import compare_events_with_rows
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.rows_read.history import BACKLOG_START, LAST_ROW_ID, PARKED_EVENTS, SIZE, STATES, History, uuid_of
from tests.support.rows_read.meter import COMBINED_STATEMENTS, Meter, count_rows
from tests.support.rows_read.scenario import Scenario
from tests.support.rows_read.usual_run import BACKLOG, UsualRun

MAX_ROWS = 2_000
"""This is less than the rows of any one state or consumer, and less than one partition of the broker."""

SMALL_TABLES = {
    "pillarbox_meta": "one row",
    "pillarbox_state": "one row",
    "pillarbox_revision": "one row for each revision",
    "pillarbox_inbox_revision": "one row for each revision",
    "pillarbox_partition": "16 rows",
    "pillarbox_publication": "one row for each published model",
    "pillarbox_broker_partition": "16 rows for each topic",
    "pillarbox_broker_offset": "16 rows for each consumer and topic",
    "pillarbox_relay": "one row for each process",
    "pillarbox_broker_member": "one row for each consumer and process",
    "pillarbox_inbox_consumer": "one row for each consumer and process",
    "pillarbox_inbox_pruning": "one row for each consumer",
    "pillarbox_inbox_lease": "one row for each consumer and queue",
    "pillarbox_inbox_subscription": "one row for each consumer and partition",
    "pillarbox_inbox_event_type": "one row for each consumer and event type",
}

WINDOWS = {
    "core.relay.sql.repair.failures._MAX_ROWS_SCANNED": 500,
    "core.relay.sql.repair.failures.PAGE_SIZE": 200,
    "core.retention.pruner._PAGE_SIZE": 200,  # On SQLite, the estimate is four rows for each receipt.
    "core.retention.sql.inbox_selection.PAGE_SIZE": 500,
    "core.relay.sql.parked.SCAN_PAGE_SIZE": 10,
    "db.sql.audit_log.CLEANUP_WINDOW": 200,
    "db.sql.backlog.ROWS_READ_PER_END": 10,
    "db.sql.backlog._DESTINATION_SAMPLE_SIZE": 10,
    "db.sql.backlog._MAX_STATS_ROWS": 500,
    "db.sql.events.FIRST_WINDOW_SIZE": 1_000,
    "db.sql.events._MAX_WINDOW_SIZE": 1_000,
    "db.sql.orphans.WINDOW_SIZE": 200,
    "ops.sql.audit._MAX_REPAIR_ROWS": 200,
    "ops.sql.audit._REPAIRS_PER_PAGE": 200,
    "ops.dashboard.previews.MAX_GROUPED": 200,
    "ops.doctor.checks.brokers._MAX_RECEIPTS": 200,
    "ops.doctor.sql.commits._MAX_EVENTS": 200,
    "ops.doctor.sql.commits._MAX_PAGES": 5,
    "ops.doctor.sql.tables.SAMPLE_SIZE": 200,
    "ops.sql.consumer_failures.PAGE_SIZE": 200,
    "ops.sql.facts.SAMPLE_SIZE": 20,
    "ops.sql.inbox.SCAN_SIZE": 1_000,
    "ops.sql.retention.SAMPLE_SIZE": 100,
    "ops.repair.sql.erase._SCAN_SIZE": 1_000,
    "brokers.database.sql.maintenance._SCAN_SIZE": 1_000,
    "ops.status.monitor.MAX_COUNTED_RECEIPTS": 500,
}
"""Smaller values for the constants that limit a sample or a page.

With the real values, these statements would read most of the test's tables, and a complete scan would go unnoticed.
"""


class Allowance(NamedTuple):
    rows: int
    reason: str


ALL_PARKED = Allowance(2 * PARKED_EVENTS, "reads a consumer's parked events, which `max_parked` limits")
ALL_CONSUMER_HOLDS = Allowance(2 * SIZE, "reads a consumer's holds, which `max_parked` limits")
ALL_RELAY_HOLDS = Allowance(2 * SIZE + MAX_ROWS, "reads the keys that are held now, which a relay also keeps in memory")
RANKED_HOLDS = Allowance(5 * SIZE + MAX_ROWS, "looks up whether an event waits in each hold, to list those holds first")
ONE_HELD_KEY = Allowance(SIZE + MAX_ROWS, "shows an operator how many events one key holds now")
ONE_PARTITION = Allowance(SIZE // 2, "reads one partition's parked rows, only while a whole destination is held")

EXCEPTIONS = {
    "core.inbox.sql.usage:count_retries": ALL_PARKED,
    "core.inbox.sql.usage:read_usage": ALL_PARKED,
    "ops.sql.consumer_failures:_count_events": ALL_PARKED,
    "ops.sql.consumer_failures:search": ALL_PARKED,
    "ops.sql.parked_health:_estimate_groups": ALL_PARKED,
    "ops.sql.parked_health:_read_groups": ALL_PARKED,
    "ops.sql.parked_health:read_page": Allowance(3 * PARKED_EVENTS, "SQLite sorts a consumer's parked events"),
    "core.inbox.sql.claims:Claimant._select_scheduled": ALL_CONSUMER_HOLDS,
    "ops.sql.consumer_failures:find_holds": Allowance(
        4 * (SIZE + PARKED_EVENTS), "groups a consumer's holds with its parked events, which `max_parked` limits"
    ),
    "ops.sql.consumer_failures:list_consumers": ALL_CONSUMER_HOLDS,
    "ops.sql.inbox:list_consumers": ALL_CONSUMER_HOLDS,
    "core.relay.sql.repair.unsent:replace_errors": ALL_RELAY_HOLDS,
    "core.relay.sql.parked:load_holds": ALL_RELAY_HOLDS,
    "ops.sql.holds:count_holds": ALL_RELAY_HOLDS,
    "ops.sql.holds:read_holds": RANKED_HOLDS,
    "core.relay.sql.repair.failures:count_held": ONE_HELD_KEY,
    "ops.sql.holds:_count_waiting": ONE_HELD_KEY,
    "core.relay.sql.parked:remove_empty_holds": ONE_PARTITION,
    "core.relay.sql.store:SqlStore.read_parked": ONE_PARTITION,
    "core.relay.sql.statements:Statements.read_rows": Allowance(3_500, "SQLite's estimate is too high for wide rows"),
    "core.relay.sql.repair.redirect:Redirect._iter_rows": Allowance(3 * SIZE, "`redirect` searches all unsent events"),
    "ops.sql.facts:read_write_rate": Allowance(21_000, "reads the newest 10,000 events, which MySQL counts twice"),
    "ops.repair.sql.erase:_erase_audit_texts": Allowance(SIZE + MAX_ROWS, "`erase` searches the whole audit log"),
    "ops.repair.sql.erase:Erasure._find_slow_markers": Allowance(5 * SIZE, "`erase` searches markers and the ledger"),
    "ops.repair.sql.erase:find_erasure_times": Allowance(SIZE + MAX_ROWS, "`reprocess` reads all erasures"),
    "core.retention.sql.pruned_period:read_pruned_until": Allowance(SIZE + MAX_ROWS, "`reprocess` reads all prunes"),
    "ops.repair.prune_preview:preview": Allowance(10 * SIZE, "`prune --dry-run` counts the events in each state"),
}
"""The functions whose statements may read more than `MAX_ROWS`."""

OMITTED_COMMANDS = {
    "asyncapi": "sends no statement",
    "config": "sends no statement",
    "runbook": "sends no statement",
    "consume": "is a part of `run`",
    "dashboard": "the scenario opens its pages without a server",
    "metrics": "the scenario refreshes them without a server",
    "debezium": "needs Kafka Connect",
    "use-partitions": "needs Kafka, and uses only small tables",
    "discard-unfinished": "runs once, on a copy of a database",
    "move-handlers": "runs once, and must copy all records of a stopped consumer",
}


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    install(database_url)
    engine = create_engine(database_url, isolation_level="AUTOCOMMIT")
    with engine.begin() as connection:
        create_archive(connection)
    yield engine
    engine.dispose()


def describe_excess(meter: Meter, max_rows: int = MAX_ROWS) -> list[str]:
    descriptions = []
    for sender, reading in sorted(meter.largest.items()):
        limit = EXCEPTIONS[sender].rows if sender in EXCEPTIONS else max_rows
        if reading.rows > limit:
            descriptions.append(f"{sender} read {reading.rows:,.0f} rows (limit: {limit:,}): {reading.sql[:1_000]}")
    return descriptions


@pytest.mark.timeout(900)
@pytest.mark.matrix("each_case_on_sqlite")
@pytest.mark.parametrize("statistics", ["current", pytest.param("outdated", marks=pytest.mark.long)])
def test_every_statement_reads_a_bounded_number_of_rows(
    engine: Engine, statistics: str, redis_url: str, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    with engine.connect() as connection:
        history = History(connection)
        history.fill(update_statistics=statistics == "current")
        assert history.find_unfilled_tables() == set(SMALL_TABLES), "fill each new table, or declare it small"
    for constant, value in WINDOWS.items():
        monkeypatch.setattr(f"pillarbox.{constant}", value)
    monkeypatch.setattr("pillarbox.core.retention.policy._MAX_BACKOFF", 0.0)  # Pruning would wait for a busy machine.

    is_mariadb = getattr(engine.dialect, "is_mariadb", False)
    if is_mariadb and (engine.dialect.server_version_info or ()) >= (11,):
        parked_rows = (len(STATES) - 1) * SIZE
        counted_twice = Allowance(2 * parked_rows + MAX_ROWS, "MariaDB 11 also looks up each row in a temporary table")
        monkeypatch.setitem(EXCEPTIONS, "ops.repair.prune_preview:preview", counted_twice)
    if is_mariadb and statistics == "outdated":
        all_records = Allowance(4 * SIZE + MAX_ROWS, "MariaDB needs statistics to skip from one consumer to the next")
        monkeypatch.setitem(EXCEPTIONS, "ops.sql.inbox:list_consumers_with_records", all_records)

    with count_rows(engine, EXCEPTIONS) as meter, closing(Scenario(engine, redis_url, inline)) as scenario:
        try:
            scenario.run()
        finally:  # A statement that times out can also make the scenario fail.
            if excess := describe_excess(meter):
                pytest.fail("\n\n".join(excess))

    commands = {name for section in SECTIONS.values() for name in section}
    assert commands - scenario.commands == set(OMITTED_COMMANDS), "run each new command in the scenario"
    assert meter.largest["core.inbox.sql.usage:read_usage"].rows > MAX_ROWS, "the meter has missed a known scan"
    task_queries = {"core.relay.sql.broker_registry:_has_tasks", "db.sql.events:read_task_ids"}
    assert task_queries <= meter.largest.keys(), "the scenario has missed the queries about tasks"


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mysql57", "mariadb"], indirect=True)
def test_the_usual_statements_read_a_bounded_number_of_rows_beside_a_week_of_events(
    engine: Engine, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch has 200 to 500 events, so a statement may read only a few rows for each.

    CI runs the test above only on SQLite, which has no prepared plans.
    """
    max_rows = MAX_ROWS if engine.name == "postgresql" else 2 * MAX_ROWS  # MySQL counts its temporary tables too.
    with engine.connect() as connection:
        History(connection).fill_week()
    for constant, value in WINDOWS.items():
        monkeypatch.setattr(f"pillarbox.{constant}", value)
    monkeypatch.setattr("pillarbox.core.retention.policy._MAX_BACKOFF", 0.0)

    callers = {*EXCEPTIONS, "core.outbox.sql.overtaking:move_if_overtaken"}
    with count_rows(engine, callers) as meter, closing(UsualRun(engine, "", inline)) as run:
        meter.final_sizes["pillarbox_inbox_parked"] = BACKLOG
        try:
            run.run()
        finally:  # A statement that times out can also make the run fail.
            if excess := describe_excess(meter, max_rows):
                pytest.fail("\n\n".join(excess))

    modules = {sender.partition(":")[0] for sender in meter.largest}
    assert modules >= {"core.outbox.sql.insert", "core.outbox.sql.overtaking", "core.retention.sql.selection"}
    assert (COMBINED_STATEMENTS in meter.largest) == (engine.name == "postgresql")
    pruned_rows = ("event WHERE id = 1", "broker_partition WHERE topic = 'orders' AND first_offset = 0")
    with engine.connect() as connection:
        for rows in (*pruned_rows, f"inbox_event WHERE event_id = '{uuid_of(1)}'"):
            assert not connection.exec_driver_sql(f"SELECT 1 FROM pillarbox_{rows}").all(), f"not pruned: {rows}"


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("statistics", ["current", pytest.param("outdated", marks=pytest.mark.long)])
def test_checking_scattered_events_for_pruning_reads_a_bounded_number_of_rows(engine: Engine, statistics: str) -> None:
    """The scenario prunes neighboring events, which form one range of IDs. Here, each event is a separate range."""
    with engine.connect() as connection:
        History(connection).fill(update_statistics=statistics == "current")
    ids = range(1, LAST_ROW_ID, 500)
    sent_ids = range(1, BACKLOG_START, len(STATES))
    own_engine = create_own_engine(engine.url)

    with count_rows(engine) as meter, own_engine.connect() as connection:
        queued_ids = find_queued_ids(connection, ids, partitions=16)
    own_engine.dispose()

    assert queued_ids == set(ids) - set(sent_ids)
    assert meter.largest["db.sql.event_rows:find_queued_ids"].rows <= MAX_ROWS


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_finding_many_inbox_records_reads_a_bounded_number_of_rows_with_outdated_statistics(engine: Engine) -> None:
    """In the scenario, the number of IDs depends on how many events a consumer finishes under one claim."""
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE pillarbox_inbox_event SET (autovacuum_enabled = off)")
        connection.exec_driver_sql("ANALYZE pillarbox_inbox_event")
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)"
            " SELECT 'billing', CAST(n AS text), now() FROM generate_series(1, 15000) n"
        )
    own_engine = create_own_engine(engine.url)

    with count_rows(engine) as meter, own_engine.connect() as connection:
        applied_ids = find_applied(connection, "billing", [str(number) for number in range(100)])
    own_engine.dispose()

    assert applied_ids == {str(number) for number in range(1, 100)}
    assert meter.largest["core.inbox.sql.records:_find_records"].rows <= MAX_ROWS


@pytest.mark.matrix("each_case_on_sqlite")
def test_erase_does_not_compare_each_marker_with_each_published_row(engine: Engine, inline: Inline) -> None:
    with engine.connect() as connection:
        History(connection).fill_publication()
        connection.exec_driver_sql(f"DELETE FROM pillarbox_marker WHERE priority = {Priority.LIVE:d}")
    url = engine.url.render_as_string(hide_password=False)

    with count_rows(engine) as meter:
        assert inline.run("erase", "product", "1", "--reason", "request", "--yes", "--database", url).code == 0

    assert SIZE // 2 < max(each.rows for name, each in meter.largest.items() if "sql.erase:" in name) <= 5 * SIZE


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_the_doctor_reads_only_the_ledger_entries_of_the_newest_events(engine: Engine) -> None:
    with engine.connect() as connection:
        History(connection).fill_publication()
        connection.exec_driver_sql("""
            INSERT INTO pillarbox_event (
                event_id, event_type, destination, aggregate_type, aggregate_id, payload, headers, content_type,
                schema_version, occurred_at, recorded_at
            ) SELECT CAST(event_id AS uuid), 'changed', 'products', 'product', row_key, '', '{}', '', 1, now(), now()
            FROM pillarbox_ledger
        """)
        connection.exec_driver_sql("ANALYZE")
    own_engine = create_own_engine(engine.url)

    with count_rows(engine) as meter, own_engine.connect() as connection:
        assert compare_events_with_rows(connection, {}) == []  # Each event belongs to a published row.
    own_engine.dispose()

    assert meter.largest["ops.doctor.sql.commits:compare_events_with_rows"].rows < SIZE


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_pruning_looks_up_parked_rows_by_id_when_another_index_seems_as_cheap(engine: Engine) -> None:
    """This test reads the plan, because the meter cannot see the entries that PostgreSQL skips within one state."""
    with engine.connect() as connection:
        # Both indexes of an empty table have the same cost, and the planner then prefers the newer one.
        connection.exec_driver_sql("REINDEX INDEX CONCURRENTLY pillarbox_parked_due")
        connection.exec_driver_sql("ANALYZE pillarbox_parked")
    own_engine = create_own_engine(engine.url)

    with own_engine.connect() as connection:
        sql = dialect_of(connection).select_queued_ids([(1, 1), (100, 100)], partitions=16, states="'HELD'")
        plan = "\n".join(connection.exec_driver_sql(f"EXPLAIN {sql}").scalars())
    own_engine.dispose()

    assert "pillarbox_parked_state" in plan


def test_each_exception_names_a_function() -> None:
    for name in EXCEPTIONS:
        assert callable(pkgutil.resolve_name(f"pillarbox.{name}"))


@pytest.mark.parametrize("database_name", ["mysql", "postgres"], indirect=True)
def test_a_statement_that_times_out_is_counted(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Meter, "find_sender", lambda _meter, sql: "test" if "pillarbox_" in sql else None)
    endless = "SELECT 1"
    for level in range(10, 0, -1):  # Each level runs the next one for each of the 16 partitions.
        outer = f"p{level - 1}.token" if level > 1 else "0"
        endless = f"SELECT SUM(p{level}.token + ({endless})) FROM pillarbox_partition p{level} WHERE token = {outer}"
    limited = create_own_engine(engine.url, timeouts=Timeouts(statement=1))

    with count_rows(engine) as meter, limited.connect() as connection, pytest.raises(OperationalError):
        connection.exec_driver_sql(endless)
    limited.dispose()

    assert describe_excess(meter)
