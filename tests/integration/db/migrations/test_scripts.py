"""The released SQL scripts never change, and an upgrade from any of them gives the tables of ``db/schema.py``."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, inspect, text

from pillarbox import install
from pillarbox.core.retention.archive import create_archive
from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE
from pillarbox.db.inspection import check_schema
from pillarbox.db.migrations import scripts
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.schema import archive_metadata, inbox_metadata, outbox_metadata
from tests.support.databases.migrations import on_databases
from tests.support.databases.revisions import add_revisions, run_script
from tests.support.outbox.shop import open_engine

CHECKSUMS = {1: "fa7aac8b68d0d29e"}
"""Add an entry for each new revision. Never change the entry of a released one."""


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = open_engine(database_url)
    yield engine
    engine.dispose()


def test_the_statements_of_a_revision_never_change() -> None:
    checksums = {}
    for revision in range(1, scripts.latest_revision() + 1):
        checksum = hashlib.sha256()
        for dialect in (POSTGRES, MYSQL, SQLITE):
            for part in ("outbox", "inbox", "archive"):
                checksum.update(";".join(scripts.read_script(dialect, part, revision)).encode())
        checksums[revision] = checksum.hexdigest()[:16]
    assert checksums == CHECKSUMS, "existing databases would not get this change, so put it in a new revision"


def describe_tables(engine: Engine) -> dict[str, Any]:
    """Describe every column and key. Alembic's comparison would miss collations, primary keys and partial indexes."""
    description: dict[str, Any] = {}
    with engine.connect() as connection:
        inspector = inspect(connection)
        for table in set(inspector.get_table_names()) - set(scripts.REVISION_TABLES.values()):
            description[table] = inspector.get_pk_constraint(table), inspector.get_unique_constraints(table)
            for column in inspector.get_columns(table):
                description[f"{table}.{column['name']}"] = column | {"type": column["type"].compile(engine.dialect)}
            for index in inspector.get_indexes(table):
                description[f"{table} index {index['name']}"] = index
            if engine.dialect.name == "mysql":
                description[f"{table} options"] = inspector.get_table_options(table)
    return description


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
@pytest.mark.parametrize("revision", CHECKSUMS)
def test_an_upgrade_from_each_revision_gives_the_declared_tables(
    engine: Engine, database_url: str, revision: int
) -> None:
    all_metadata = (outbox_metadata, inbox_metadata, archive_metadata)
    for metadata in all_metadata:
        metadata.create_all(engine, checkfirst=False)
    declared = describe_tables(engine)
    for metadata in all_metadata:
        metadata.drop_all(engine, checkfirst=False)

    run_script(database_url, ddl(engine.dialect.name, revision=revision))
    install(engine)
    with engine.begin() as connection:
        create_archive(connection)
        check_schema(connection)
    assert describe_tables(engine) == declared, "a change of db/schema.py needs a script in db/migrations/sql"


def list_tables_scanned_by_upgrade(engine: Engine) -> set[str]:
    engine.dispose()  # The counters of an open connection can include its earlier transactions.
    with engine.begin() as connection:
        install(connection)
        scanned = connection.scalars(text("SELECT relname FROM pg_stat_xact_user_tables WHERE seq_scan > 0"))
        return set(scanned) - {"pillarbox_meta", "pillarbox_partition", *scripts.REVISION_TABLES.values()}


@on_databases("postgres")
def test_no_upgrade_scans_a_large_table_while_it_blocks_the_application(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install(engine, revision=1)
    existing = set(inspect(engine).get_table_names())
    assert not list_tables_scanned_by_upgrade(engine) & existing
    add_revisions(monkeypatch, tmp_path, {"outbox": ["CREATE INDEX slow ON pillarbox_event (recorded_at)"]})
    assert list_tables_scanned_by_upgrade(engine) == {"pillarbox_event"}, "the check must notice such a migration"
