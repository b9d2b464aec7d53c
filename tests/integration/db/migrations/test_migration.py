"""Migration to a newer revision, and installs that are killed at each step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import Engine, event, inspect, text
from sqlalchemy.exc import DBAPIError

from pillarbox import Outbox
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.inspection import check_schema
from pillarbox.db.migrations.install import install
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.migrations.scripts import PARTS
from pillarbox.db.schema import SCHEMA_VERSION, outbox_metadata
from pillarbox.errors import MigrationLockedError, SchemaMismatchError
from pillarbox.events.event import Event
from pillarbox.events.partitions import hash_of
from pillarbox.ops.sql.facts import count_deliveries
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.databases import table_comparison as comparison
from tests.support.databases.migrations import MINUTE_AGO, columns, execute, insert_ready_event, on_databases, scalar
from tests.support.databases.revisions import ADDED_COLUMNS, CURRENT, NEXT, add_next_revision, add_revisions, run_script
from tests.support.outbox.state_query import DELIVERIES

pytestmark = pytest.mark.matrix("each_case_and_database")
IN_AN_HOUR = {
    "postgresql": "clock_timestamp() + interval '1 hour'",
    "mysql": "UTC_TIMESTAMP(6) + INTERVAL 1 HOUR",
    "sqlite": "strftime('%Y-%m-%d %H\\:%M\\:%f', 'now', '+1 hour')",
}
INSERT_PARKED = (
    "INSERT INTO pillarbox_parked (partition_no, key_hash, id, destination_no, state, due_at, attempts,"
    " error, error_at)"
    " SELECT partition_no, key_hash, id, destination_no, '{state}', {due}, 3, 'refused', {now} FROM pillarbox_ready"
    " WHERE id = (SELECT id FROM pillarbox_event WHERE event_id = :name)"
)


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = create_own_engine(database_url)
    yield engine
    engine.dispose()


def insert_parked_event(engine: Engine, name: str, state: str, due: str = "NULL") -> None:
    insert_ready_event(engine, name)
    execute(engine, INSERT_PARKED.format(state=state, due=due, now=MINUTE_AGO[engine.dialect.name]), name=name)
    execute(
        engine,
        "DELETE FROM pillarbox_ready WHERE id = (SELECT id FROM pillarbox_event WHERE event_id = :name)",
        name=name,
    )


def insert_unfinished_events(engine: Engine) -> None:
    ago, later = MINUTE_AGO[engine.dialect.name], IN_AN_HOUR[engine.dialect.name]
    insert_ready_event(engine, "ready")
    insert_parked_event(engine, "retry", "RETRY", ago)
    insert_parked_event(engine, "later", "RETRY", later)
    insert_parked_event(engine, "dead", "DEAD")
    execute(
        engine,
        "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token)"
        f" SELECT id, 0, {ago}, 'old', 4 FROM pillarbox_event WHERE event_id = 'dead'",
    )


UNFINISHED_STATES = {
    "ready": {"PENDING"},
    "retry": {"RETRY"},
    "later": {"RETRY"},
    "dead": {"DEAD", "SENT"},
}


def states(engine: Engine) -> dict[str, set[str]]:
    by_event: dict[str, set[str]] = {}
    with engine.connect() as connection:
        for name, state in connection.execute(text(f"SELECT event_id, status FROM {DELIVERIES}")):
            by_event.setdefault(name, set()).add(state)
    return by_event


def run_relay(engine: Engine) -> list[str]:
    """Run a relay until the outbox is empty, and return the IDs of the published events."""
    publisher = MemoryPublisher()
    RelayRunner(SqlStore(engine, relay_id="new", lease=60.0), publisher).run(until_empty=True)
    return sorted(message.event_id for message in publisher.arrived)


def schema_differences(engine: Engine) -> list[Any]:
    def outbox_only(_item: Any, name: str | None, kind: str, *_rest: Any) -> bool:
        return kind != "table" or name in outbox_metadata.tables

    return comparison.schema_differences(engine, outbox_metadata, compare_type=True, include_object=outbox_only)


# Migrating to a newer revision ---------------------------------------------------------------------------------------


def test_unfinished_events_survive_a_migration_and_are_published(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install(engine)
    insert_unfinished_events(engine)
    add_next_revision(monkeypatch, tmp_path)
    assert install(engine) == [
        f"Migrated the {part} from revision {CURRENT} to {NEXT}." for part in ("outbox", "inbox")
    ]
    assert columns(engine, "pillarbox_event") & columns(engine, "pillarbox_inbox_event") >= ADDED_COLUMNS
    assert install(engine)[0] == f"The outbox is up to date (revision {NEXT})."
    assert states(engine) == UNFINISHED_STATES
    assert run_relay(engine) == ["ready", "retry"]


def test_the_printed_migration_runs_unchanged(
    engine: Engine, database_url: str, database_name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install(engine, ["outbox"])
    insert_ready_event(engine, "in flight")
    add_next_revision(monkeypatch, tmp_path)
    script = ddl("mariadb" if database_name.startswith("mariadb") else engine.dialect.name, ["outbox"], since=CURRENT)
    assert "CREATE TABLE" not in script
    engine.dispose()
    run_script(database_url, script)
    assert install(engine, ["outbox"]) == [f"The outbox is up to date (revision {NEXT})."]
    assert columns(engine, "pillarbox_event") >= ADDED_COLUMNS
    assert run_relay(engine) == ["in flight"]


@on_databases("sqlite", "postgres", "mysql")
def test_a_printed_migration_that_skips_a_revision_is_not_recorded(
    engine: Engine, database_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install(engine, ["inbox"])
    revisions = [f"ALTER TABLE pillarbox_inbox_event ADD COLUMN {name} INTEGER" for name in ADDED_COLUMNS]
    add_revisions(monkeypatch, tmp_path, {"inbox": revisions[:1]}, {"inbox": revisions[1:]})
    with pytest.raises(Exception, match=r"(?i)null"):
        run_script(database_url, ddl(engine.dialect.name, ["inbox"], since=NEXT))
    assert install(engine, ["inbox"]) == [f"Migrated the inbox from revision {CURRENT} to {NEXT + 1}."]


@on_databases("postgres")
def test_writers_do_not_queue_behind_a_migration_that_waits_for_a_lock(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install(engine, ["outbox"])
    add_next_revision(monkeypatch, tmp_path)
    writer = create_own_engine(engine.url)
    written: list[str] = []

    @event.listens_for(engine, "handle_error")
    def write_between_attempts(_context: Any) -> None:
        written.append(f"event-{len(written)}")
        insert_ready_event(writer, written[-1])

    with engine.connect() as long_transaction:
        long_transaction.execute(text("SELECT count(*) FROM pillarbox_event"))
        with pytest.raises(MigrationLockedError, match=r"PB-009.*pillarbox_event.*more than 1 s.*no long transaction"):
            install(engine, ["outbox"], timeout=1.0)
    assert written
    writer.dispose()
    assert install(engine, ["outbox"]) == [f"Migrated the outbox from revision {CURRENT} to {NEXT}."]


@on_databases("mysql", "mariadb")
def test_a_mysql_migration_waits_for_a_reader_in_short_attempts_and_keeps_the_view(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install(engine, ["outbox"])
    add_next_revision(monkeypatch, tmp_path)
    writer = create_own_engine(engine.url)
    lock_timeouts: list[int] = []
    pauses: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: len(lock_timeouts), sleep=pauses.append)  # One second per attempt.
    monkeypatch.setattr("pillarbox.db.migrations.table_locks.time", clock)

    @event.listens_for(engine, "before_cursor_execute")
    def write_before_the_second_attempt(connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        if statement.endswith("ADD COLUMN first_addition INTEGER"):
            lock_timeouts.append(connection.scalar(text("SELECT @@lock_wait_timeout")))
            if len(lock_timeouts) == 2:
                insert_ready_event(writer, "between attempts")
                assert states(writer) == {"between attempts": {"PENDING"}}
                reader.rollback()

    with engine.connect() as reader:
        reader.execute(text("SELECT count(*) FROM pillarbox_event"))
        assert install(engine, ["outbox"]) == [f"Migrated the outbox from revision {CURRENT} to {NEXT}."]
    writer.dispose()
    assert lock_timeouts == [1, 1]
    # Both attempts have blocked the application, so it needs a pause after each of them.
    assert [seconds for seconds in pauses if seconds] == [0.8, 0.8]


@on_databases("sqlite", "postgres", "mysql")
def test_after_a_rollback_the_old_release_leaves_the_newer_tables_unchanged(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    add_next_revision(monkeypatch, tmp_path)
    install(engine)
    monkeypatch.undo()
    with killed_after(engine, 0):
        summaries = install(engine)
    assert summaries == [f"The {part} already has the later revision {NEXT}, and was left unchanged." for part in PARTS]
    insert_ready_event(engine, "after the rollback")
    assert run_relay(engine) == ["after the rollback"]


@on_databases("sqlite", "postgres", "mysql")
def test_tables_with_a_newer_schema_version_are_refused(engine: Engine) -> None:
    install(engine, ["outbox"])
    execute(engine, "UPDATE pillarbox_meta SET schema_version = 99")
    with engine.connect() as connection:
        with pytest.raises(SchemaMismatchError, match=rf"version 99, but this release works with {SCHEMA_VERSION}"):
            check_schema(connection)
        with pytest.raises(SchemaMismatchError, match=r"PB-007.*init"):
            Outbox(engine).add(connection, Event({}, type="t"), to="orders")


@on_databases("postgres")
def test_a_ready_row_of_a_new_installation_takes_60_bytes(engine: Engine, database_url: str) -> None:
    for create in (
        lambda: install(engine, ["outbox"]),
        lambda: run_script(database_url, ddl("postgresql", ["outbox"])),
    ):
        create()
        insert_ready_event(engine, "small")
        assert scalar(engine, "SELECT pg_column_size(r.*) FROM pillarbox_ready r") == 60
        execute(engine, "DROP SCHEMA public CASCADE")
        execute(engine, "CREATE SCHEMA public")


# Interrupted installs -------------------------------------------------------------------------------------------------


@on_databases("sqlite", "postgres", "mysql", "mysql57", "mariadb102")
@pytest.mark.long
def test_an_install_or_migration_killed_at_any_statement_is_completed_by_the_next_one(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert kill_at_each_statement(engine, lambda: install(engine, ["outbox"])) > len(outbox_metadata.tables)
    assert schema_differences(engine) == []
    assert scalar(engine, "SELECT count(*) FROM pillarbox_partition") == 16
    assert kill_at_each_statement(engine, lambda: install(engine, ["inbox"])) > 3
    assert {index["name"] for index in inspect(engine).get_indexes("pillarbox_inbox_audit")} == {
        "pillarbox_inbox_audit_action",
        "pillarbox_inbox_audit_effect",
        "pillarbox_inbox_audit_time",
    }
    insert_unfinished_events(engine)
    add_next_revision(monkeypatch, tmp_path)
    assert kill_at_each_statement(engine, lambda: install(engine, ["outbox"])) > 2
    assert columns(engine, "pillarbox_event") >= ADDED_COLUMNS
    assert states(engine) == UNFINISHED_STATES


class Killed(Exception):
    pass


def kill_at_each_statement(engine: Engine, work: Callable[[], Sequence[str]]) -> int:
    """Call ``work`` until it succeeds, killing it one write statement later each time. Return the number of kills."""
    for kills in range(60):
        with killed_after(engine, kills):
            try:
                work()
            except Killed:
                continue
            return kills
    raise AssertionError("the work did not finish within 60 attempts")


@contextmanager
def killed_after(engine: Engine, statements: int) -> Iterator[None]:
    remaining = [statements]

    def count(_connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        if statement.lstrip().split(" ", 1)[0].upper() in ("CREATE", "ALTER", "DROP", "INSERT", "UPDATE"):
            remaining[0] -= 1
            if remaining[0] < 0:
                raise Killed

    event.listen(engine, "before_cursor_execute", count)
    try:
        yield
    finally:
        event.remove(engine, "before_cursor_execute", count)


INSERT_READY_IN_PARTITION = (
    "INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash)"
    " VALUES ({partition_no}, 5000, 0, {key_hash})"
)


@on_databases("postgres", "mysql", "mariadb", "mariadb102")
def test_the_server_refuses_a_row_in_the_wrong_partition(engine: Engine) -> None:
    install(engine, ["outbox"])
    for partition_no, key_hash in ((23, 23), (7, 24), (1, -1)):
        with pytest.raises(DBAPIError, match="pillarbox_ready_partition"):
            execute(engine, INSERT_READY_IN_PARTITION.format(partition_no=partition_no, key_hash=key_hash))
    execute(engine, INSERT_READY_IN_PARTITION.format(partition_no=7, key_hash=23))


@on_databases("sqlite", "mysql57")
def test_misplaced_rows_are_counted_on_servers_without_check_constraints(engine: Engine) -> None:
    install(engine, ["outbox"])
    insert_ready_event(engine, "right")
    execute(engine, INSERT_READY_IN_PARTITION.format(partition_no=23, key_hash=23))
    with engine.connect() as connection:
        counts = count_deliveries(connection)
    assert (counts["PENDING"], counts["MISPLACED"]) == (1, 1)


@on_databases("postgres", "mysql", "mariadb102")
def test_a_writer_with_an_outdated_partition_count_is_told_to_restart(engine: Engine) -> None:
    """The partition count and its check constraint change while the writer is running."""
    install(engine, ["outbox"])
    outbox = Outbox(engine)
    with engine.begin() as connection:
        outbox.add(connection, Event({}, type="t", key="a"), to="orders")
    execute(engine, "DELETE FROM pillarbox_ready")
    drop = (
        "CHECK" if engine.dialect.name == "mysql" and not getattr(engine.dialect, "is_mariadb", False) else "CONSTRAINT"
    )
    execute(engine, f"ALTER TABLE pillarbox_ready DROP {drop} pillarbox_ready_partition")
    check = "ADD CONSTRAINT pillarbox_ready_partition CHECK (partition_no = MOD(key_hash, 64))"
    execute(engine, f"ALTER TABLE pillarbox_ready {check}")
    execute(engine, "UPDATE pillarbox_meta SET partitions = 64")
    execute(engine, "INSERT INTO pillarbox_partition (partition_no) VALUES (63)")
    key = next(str(n) for n in range(100) if hash_of(str(n)) % 64 >= 16)
    with engine.connect() as connection, pytest.raises(SchemaMismatchError, match=r"PB-007.*partitions.*[Rr]estart"):
        outbox.add(connection, Event({}, type="t", key=key), to="orders")
    with engine.begin() as connection:
        Outbox().add(connection, Event({}, type="t", key=key), to="orders")
    execute(
        engine,
        "UPDATE pillarbox_partition SET partition_no = :number WHERE partition_no = 63",
        number=hash_of(key) % 64,
    )
    assert [*states(engine).values()].count({"PENDING"}) == 1, (
        "the event must be listed only as PENDING, not also as ORPHAN"
    )
