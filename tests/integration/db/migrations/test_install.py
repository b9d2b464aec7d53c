"""``install`` (``pillarbox init``) and the printed DDL create the tables on every database."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, inspect, text
from sqlalchemy.event import listens_for

from pillarbox import Outbox
from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox.db.migrations.install import install
from pillarbox.db.migrations.metadata import include_object
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.schema import SCHEMA_VERSION, inbox_metadata, outbox_metadata
from pillarbox.errors import ConfigError, InvalidUrlError, MigrationLockedError, SchemaMismatchError
from tests.support.databases.migrations import on_databases
from tests.support.databases.revisions import CURRENT, run_script
from tests.support.databases.table_comparison import schema_differences
from tests.support.outbox.shop import Base, count_events, open_engine, order_created, unique_order_name

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

TABLES = {*outbox_metadata.tables, *inbox_metadata.tables, "pillarbox_revision", "pillarbox_inbox_revision"}


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = open_engine(database_url)
    yield engine
    engine.dispose()


@pytest.mark.matrix("each_case_and_database")
def test_install_says_what_it_created_and_is_idempotent(engine: Engine) -> None:
    in_outbox = sum(not name.startswith("pillarbox_inbox_") for name in TABLES)
    assert install(engine) == [
        f"Created the outbox (revision {CURRENT}): {in_outbox} tables named pillarbox_*.",
        f"Created the inbox (revision {CURRENT}): {len(TABLES) - in_outbox} tables named pillarbox_inbox_*.",
    ]
    assert set(inspect(engine).get_table_names()) == TABLES
    assert inspect(engine).get_view_names() == []
    assert [line.split(" (")[0] for line in install(engine)] == ["The outbox is up to date", "The inbox is up to date"]


@on_databases("sqlite")
def test_install_reports_which_parts_it_created(engine: Engine) -> None:
    with pytest.raises(ConfigError, match="must be a list, got the string 'inbox'"):
        install(engine, "inbox")  # type: ignore[arg-type]
    assert install(engine, ["inbox"])[0].startswith("Created the inbox")
    assert inspect(engine).has_table("pillarbox_inbox_event")
    assert not inspect(engine).has_table("pillarbox_event")
    assert install(engine)[0].startswith("Created the outbox")


def test_two_concurrent_installs_both_succeed(database_url: str) -> None:
    """One waits for the other and then finds the tables up to date."""
    barrier = threading.Barrier(2)

    def run() -> list[str]:
        engine = open_engine(database_url)
        try:
            with engine.connect() as connection:
                connection.execute(text("SELECT 1"))
            barrier.wait(10)
            return install(engine)
        finally:
            engine.dispose()

    with ThreadPoolExecutor(2) as pool:
        first, second = (pool.submit(run), pool.submit(run))
        outputs = sorted([first.result(60), second.result(60)])
    assert [lines[0].split(" (")[0] for lines in outputs] == ["Created the outbox", "The outbox is up to date"]


@on_databases("mysql", "mysql57", "mariadb", "mariadb102")
def test_the_lock_is_released_only_after_everything_is_committed(engine: Engine, database_url: str) -> None:
    """MySQL commits only DDL implicitly, so the inbox revision, which is written last, needs an explicit commit."""
    other, seen = open_engine(database_url), []

    @listens_for(engine, "before_cursor_execute")
    def read_revision_at_release(_connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        if "RELEASE_LOCK" in statement:
            with other.connect() as connection:
                seen.append(connection.execute(text("SELECT MAX(revision) FROM pillarbox_inbox_revision")).scalar())

    install(engine)
    other.dispose()
    assert seen == [CURRENT]


@on_databases("sqlite", "postgres", "mysql")
def test_install_times_out_while_another_install_holds_the_lock(engine: Engine, database_url: str) -> None:
    name, other = engine.dialect.name, open_engine(database_url)
    with other.connect() as holder:
        if name == "postgresql":
            holder.execute(text(f"SELECT pg_advisory_xact_lock({0x70696C6C617262})"))
        elif name != "sqlite":  # on SQLite, the connection's transaction is the lock
            lock = "CONCAT('pillarbox.', LEFT(SHA2(DATABASE(), 256), 40))"
            assert holder.execute(text(f"SELECT GET_LOCK({lock}, 1)")).scalar() == 1
        else:
            holder.execute(text("SELECT 1"))
        with pytest.raises(MigrationLockedError, match=r"PB-009.*more than 0.6 s"):
            install(engine, timeout=0.6)
    other.dispose()
    assert install(engine)[0].startswith("Created")


@on_databases("sqlite", "mysql", "mariadb102")
def test_an_interrupted_install_is_completed_by_the_next_one(engine: Engine) -> None:
    install(engine)
    with engine.begin() as connection:
        connection.execute(text("DROP TABLE pillarbox_meta"))
        connection.execute(text("DROP TABLE pillarbox_repair"))
        connection.execute(text("DELETE FROM pillarbox_revision"))
    assert install(engine)[0].startswith("Created the outbox")
    assert set(inspect(engine).get_table_names()) == TABLES
    assert len(inspect(engine).get_indexes("pillarbox_repair")) == 1


@on_databases("sqlite", "postgres")
def test_tables_of_an_incompatible_newer_release_are_refused(engine: Engine) -> None:
    install(engine)
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO pillarbox_revision (revision) VALUES (999)"))
        connection.execute(text("UPDATE pillarbox_meta SET schema_version = 99"))
    with pytest.raises(SchemaMismatchError, match=r"PB-007.*schema version 99"):
        install(engine)


def test_the_printed_ddl_runs_unchanged_and_install_finds_it_up_to_date(
    engine: Engine, database_url: str, database_name: str
) -> None:
    run_script(database_url, ddl("mariadb" if database_name.startswith("mariadb") else engine.dialect.name))
    assert [line.split(" (")[0] for line in install(engine)] == ["The outbox is up to date", "The inbox is up to date"]
    name = unique_order_name()
    with engine.begin() as connection:
        Outbox(engine).add(connection, order_created(name), to="orders")
    assert count_events(engine, name) == 1
    assert schema_differences(engine, outbox_metadata, include_object=outbox_only) == []


def outbox_only(_item: Any, name: str | None, kind: str, *_rest: Any) -> bool:
    return kind != "table" or name in outbox_metadata.tables


def test_the_ddl_of_an_unknown_database_is_refused() -> None:
    with pytest.raises(InvalidUrlError, match=r"oracle.*mysql, mariadb, postgresql, sqlite"):
        ddl("oracle")


@on_databases("sqlite", "postgres", "mysql")
def test_include_object_hides_the_tables_from_the_applications_autogenerate(engine: Engine) -> None:
    install(engine)
    Base.metadata.create_all(engine)
    assert schema_differences(engine, Base.metadata, include_object=include_object) == []
    dropped = {change[1].name for change in schema_differences(engine, Base.metadata) if change[0] == "remove_table"}
    assert dropped == TABLES, "without the helper autogenerate would drop them"


def test_install_works_with_in_memory_sqlite_and_implicit_begin(tmp_path: Any) -> None:
    for engine in (create_engine("sqlite://"), sqlite_engine("sqlite://"), create_engine(f"sqlite:///{tmp_path}/a.db")):
        assert len(install(engine)) == 2
        with engine.connect() as connection:
            assert connection.execute(text("SELECT count(*) FROM pillarbox_event")).scalar() == 0
        engine.dispose()


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ("pillarbox_ready", {"fillfactor=70", "vacuum_truncate=off", "autovacuum_vacuum_threshold=5000"}),
        ("pillarbox_partition", {"fillfactor=70", "vacuum_truncate=off", "autovacuum_vacuum_threshold=1000"}),
        ("pillarbox_parked", {"autovacuum_vacuum_scale_factor=0", "vacuum_truncate=off"}),
    ],
)
def test_frequently_updated_tables_on_postgresql_have_tuned_storage_options(
    postgres_url: str, table: str, expected: set[str]
) -> None:
    engine = create_engine(postgres_url)
    install(engine)
    with engine.connect() as connection:
        options = connection.execute(
            text("SELECT reloptions FROM pg_class WHERE relname = :table"), {"table": table}
        ).scalar_one()
    engine.dispose()
    assert expected <= set(options)


@pytest.mark.matrix("once")
def test_install_restores_emptied_metadata_tables_without_losing_events(engine: Engine) -> None:
    """Test suites often empty every table. Empty revision tables must not make ``install`` treat the outbox as new."""
    install(engine)
    outbox, name = Outbox(engine), unique_order_name()
    with engine.begin() as connection:
        outbox.add(connection, order_created(name), to="orders")
    for table in ("pillarbox_meta", "pillarbox_partition", "pillarbox_revision", "pillarbox_inbox_revision"):
        with engine.begin() as connection:
            connection.execute(text(f"DELETE FROM {table}"))
        message = install(engine)[0]
        assert (table in message) is (table in ("pillarbox_meta", "pillarbox_partition")), message
        assert count_events(engine, name) == 1
        with engine.connect() as connection:
            metadata_row = connection.execute(text("SELECT schema_version, partitions FROM pillarbox_meta")).one()
            assert tuple(metadata_row) == (SCHEMA_VERSION, 16)
            assert connection.execute(text("SELECT count(*) FROM pillarbox_partition")).scalar() == 16
        assert install(engine) == [
            f"The outbox is up to date (revision {CURRENT}).",
            f"The inbox is up to date (revision {CURRENT}).",
        ]
