"""Pillarbox's tables stay in their own PostgreSQL schema, and the application's tables stay out of it."""

from __future__ import annotations

from pathlib import Path

import psycopg
import pytest
from sqlalchemy import Connection, Engine, NullPool, create_engine, inspect, make_url

from pillarbox import Event, Pillarbox, Received, install
from pillarbox.core.retention.sql.archive import create_archive
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.migrations.scripts import PARTS
from pillarbox.errors import ConfigError, MigrationLockedError
from services.waiting import wait_until
from tests.support.databases.revisions import CURRENT, add_revisions, run_script

NEW_TABLES = {part: [f"CREATE TABLE IF NOT EXISTS {part}_addition (id INTEGER)"] for part in PARTS}


@pytest.fixture
def url(postgres_url: str) -> str:
    run_script(postgres_url, 'CREATE SCHEMA events; CREATE SCHEMA "Acme-1"')
    return postgres_url


def connect(url: str, search_path: str) -> Engine:
    return create_engine(
        make_url(url).update_query_dict({"options": f"-csearch_path={search_path}"}), poolclass=NullPool
    )


def names_in(engine: Engine, schema: str) -> set[str]:
    return {*inspect(engine).get_table_names(schema), *inspect(engine).get_view_names(schema)}


def test_the_advised_search_path_delivers_events_and_keeps_the_tables_apart(url: str) -> None:
    engine = connect(url, "public,events")
    pillarbox, handled = Pillarbox(engine, broker="database", run_relay=True, run_consumers=True), []

    @pillarbox.consumer("stock", sources=["orders"]).on("placed")
    def handle(event: Received) -> None:
        handled.append(event.id)

    assert "in the schema events" in pillarbox.install(schema="events")[0]
    with engine.begin() as connection:
        create_archive(connection)
        connection.exec_driver_sql("CREATE TABLE invoices (id INTEGER)")
        pillarbox.add(connection, Event({}, type="placed"), to="orders")
    with pillarbox.running():
        wait_until(lambda: handled)
    assert names_in(engine, "public") == {"invoices"}


@pytest.mark.parametrize("printed", [False, True], ids=["install", "printed"])
def test_each_part_is_migrated_in_its_own_schema(
    url: str, printed: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    engine = connect(url, 'public,events,"Acme-1"')
    install(engine, ["outbox"], schema="events", table_prefix="shop_")
    run_script(url, ddl("postgresql", ["inbox"], schema="Acme-1"))
    add_revisions(monkeypatch, tmp_path, NEW_TABLES)
    with engine.begin() as connection:
        if printed:
            connection.exec_driver_sql(ddl("postgresql", since=CURRENT, table_prefix="shop_", in_transaction=True))
        else:
            install(connection, table_prefix="shop_")
        connection.exec_driver_sql("CREATE TABLE invoices (id INTEGER)")
    assert names_in(engine, "public") == {"invoices"}
    assert "outbox_addition" in names_in(engine, "events")
    assert "inbox_addition" in names_in(engine, "Acme-1")


def test_a_schema_with_a_percent_sign_is_installed_migrated_and_used(
    url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    run_script(url, 'CREATE SCHEMA "50%off"')
    engine = connect(url, '"50%off"')
    pillarbox, handled = Pillarbox(engine, broker="database", run_relay=True, run_consumers=True), []

    @pillarbox.consumer("stock", sources=["orders"]).on("placed")
    def handle(event: Received, connection: Connection) -> None:
        handled.append(event.id)

    pillarbox.install()
    with engine.begin() as connection:
        pillarbox.add(connection, Event({}, type="placed"), to="orders")
    with pillarbox.running(), engine.connect() as connection:
        wait_until(lambda: connection.exec_driver_sql("SELECT max(applied_at) FROM pillarbox_inbox_event").scalar())
    assert len(handled) == 1

    add_revisions(monkeypatch, tmp_path, {"inbox": ["ALTER TABLE pillarbox_inbox_event ADD COLUMN note TEXT"]})
    with engine.connect() as handler:
        handler.exec_driver_sql("SELECT count(*) FROM pillarbox_inbox_event")
        with pytest.raises(MigrationLockedError):
            install(engine, ["inbox"], timeout=0.1)
    install(engine, ["inbox"])
    assert "note" in {column["name"] for column in inspect(engine).get_columns("pillarbox_inbox_event")}


def test_a_missing_part_is_created_beside_the_existing_tables(url: str) -> None:
    engine = connect(url, "public,events")
    install(engine, ["outbox"], schema="events")
    install(engine)
    assert {"pillarbox_inbox_event", "pillarbox_event"} <= names_in(engine, "events")
    assert names_in(engine, "public") == set()


def test_a_forgotten_search_path_does_not_create_tables_that_hide_the_existing_ones(url: str) -> None:
    engine = connect(url, "public")
    install(engine, ["inbox"], schema="events")
    with pytest.raises(ConfigError, match=r"PB-001.*inbox already exists in the schema events.*--schema public"):
        install(engine)
    assert names_in(engine, "public") == set()
    assert install(engine, ["inbox"], schema="public")[0].startswith("Created")
    with pytest.raises(ConfigError, match=r"PB-001.*No schema in the search_path"):
        install(connect(url, "misspelled"))


def test_a_script_that_was_printed_without_since_does_not_hide_the_existing_tables(url: str) -> None:
    engine = connect(url, "public")
    install(engine, ["inbox"], schema="events")
    for search_path in ("public, events", '"Acme-1", events', "public"):
        with pytest.raises(psycopg.Error, match="--since REVISION"):
            run_script(url, f"SET search_path = {search_path};\n{ddl('postgresql')}")
    assert names_in(engine, "public") == set()
    run_script(url, f'SET search_path = "Acme-1";\n{ddl("postgresql", ["inbox"])}')  # another tenant
    run_script(url, ddl("postgresql", ["inbox"], schema="public"))
    assert names_in(engine, "public") == names_in(engine, "Acme-1") == names_in(engine, "events")


def test_migrating_one_tenant_neither_changes_nor_waits_for_another(
    url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    first, second = connect(url, "events,public"), connect(url, '"Acme-1",public')
    install(first, ["inbox"])
    install(second, ["inbox"])
    statements = ["LOCK TABLE pillarbox_inbox_event", "CREATE TABLE pillarbox_made_up (id INTEGER)"]
    add_revisions(monkeypatch, tmp_path, {"inbox": statements})
    with first.connect() as handler:
        handler.exec_driver_sql("SELECT count(*) FROM pillarbox_inbox_event")
        install(first, ["inbox"], schema="Acme-1")
    assert names_in(first, "Acme-1") - names_in(first, "events") == {"pillarbox_made_up"}
