"""The SQL scripts follow the rules in ``db/migrations/__init__.py``, and give the tables of ``db/schema.py``."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from sqlalchemy import Engine, inspect, text

from pillarbox import install
from pillarbox.core.outbox.sql import insert
from pillarbox.core.retention.sql.archive import create_archive
from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE
from pillarbox.db.inspection import check_schema
from pillarbox.db.migrations import scripts
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.schema import archive_metadata, inbox_metadata, outbox_metadata
from tests.support.databases.migrations import columns, describe_tables, execute, on_databases
from tests.support.databases.revisions import NEXT, add_revisions, read_index_example, run_script
from tests.support.outbox.shop import open_engine
from tests.support.paths import ROOT

CHECKSUMS = {1: "867b4dbc64e61d9d", 2: "df2b555260c7217a", 3: "e0b85e8c122fbb85", 4: "a0697b67ece8e693"}
"""Add an entry for each new revision. Never change the entry of a released one."""

RELEASED_REVISION = 3
"""The revision of the latest release."""


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = open_engine(database_url)
    yield engine
    engine.dispose()


def list_ignored_files() -> set[str]:
    """List the files in ``sql/`` that neither `install` nor `create_archive` reads."""
    revisions = range(1, scripts.latest_revision() + 1)
    names = ["0001_archive.sql", *(f"{number:04d}_{part}.sql" for number in revisions for part in scripts.PARTS)]
    names += [f"0002_{part}_earlier.sql" for part in scripts.PARTS]
    used = {f"{dialect.name}/{name}" for dialect in (POSTGRES, MYSQL, SQLITE) for name in names}
    files = (path for path in scripts.FOLDER.rglob("*") if path.is_file() and path.name != ".DS_Store")
    return {path.relative_to(scripts.FOLDER).as_posix() for path in files} - used


def test_no_script_is_ignored() -> None:
    assert not list_ignored_files(), "these files would never run; see db/migrations/__init__.py"


def test_a_script_that_would_never_run_is_noticed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    add_revisions(monkeypatch, tmp_path, {"outbox": ["SELECT 1"]})
    names = {
        "postgresql/0002_archive.sql",
        "postgresql/0002_outbox_index.sql",
        "postgresql/0000_outbox.sql",
        "mysql/00002_inbox.sql",
        "mysql/0002_inbox.sql.txt",
        "mariadb/0002_outbox.sql",
        "sqlite/next/0002_outbox.sql",
        "0002_outbox.sql",
    }
    for name in names:
        (scripts.FOLDER / name).parent.mkdir(exist_ok=True)
        (scripts.FOLDER / name).touch()
    assert list_ignored_files() == names


@on_databases("sqlite")
def test_add_writes_only_columns_that_the_previous_release_has(engine: Engine) -> None:
    install(engine, revision=RELEASED_REVISION)
    source = Path(insert.__file__).read_text(encoding="utf-8")
    inserts = re.findall(r"INSERT INTO (\w+)\s+\(([\w\s,]+)\)", source)
    assert len(inserts) == source.count("INSERT INTO") > 0, "this test must recognize every statement"
    for table, names in inserts:
        assert set(re.findall(r"\w+", names)) <= columns(engine, table), "write a new column one release later"


def test_the_statements_of_a_revision_never_change() -> None:
    checksums = {}
    for revision in range(1, scripts.latest_revision() + 1):
        checksum = hashlib.sha256()
        for dialect in (POSTGRES, MYSQL, SQLITE):
            for part in ("outbox", "inbox", "archive", "outbox_earlier", "inbox_earlier"):
                checksum.update(";".join(scripts.read_script(dialect, part, revision)).encode())
        checksums[revision] = checksum.hexdigest()[:16]
    assert checksums == CHECKSUMS, "existing databases would not get this change, so put it in a new revision"


def test_the_guide_has_the_upgrade_to_the_latest_revision() -> None:
    guide = (ROOT / "docs/reference/upgrading.md").read_text(encoding="utf-8")
    assert f"\n## Upgrade to revision {scripts.latest_revision()}\n" in guide


def test_each_django_migration_installs_its_own_revision() -> None:
    paths = sorted((ROOT / "src/pillarbox/frameworks/django/migrations").glob("0*.py"))
    installed = [re.findall(r"InstallRevision\((\d+)\)", path.read_text(encoding="utf-8")) for path in paths]
    assert installed == [[str(revision)] for revision in CHECKSUMS]
    assert [path.stem for path in paths[:2]] == ["0001_initial", "0002_revision_2"], "Django records these names"


@pytest.mark.matrix("once")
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


class AddedIndex(NamedTuple):
    """An index that a PostgreSQL script adds to an existing table, and the statement before it in that script."""

    name: str
    table: str
    statement: str
    previous_statement: str


def list_added_indexes(revision: int) -> Iterator[AddedIndex]:
    for part in scripts.PARTS:
        statements = scripts.read_script(POSTGRES, part, revision)
        for previous, statement in zip(["", *statements], statements, strict=False):
            match = re.match(r"CREATE\s+(?:UNIQUE\s+)?INDEX\s+IF\s+NOT\s+EXISTS\s+(\w+)\s+ON\s+(\w+)", statement)
            if match and match[2] not in scripts.find_created_tables(statements):
                yield AddedIndex(match[1], match[2], statement, previous)


def list_unchecked_indexes(guide: str) -> list[str]:
    """List the added indexes that lack the check from "Add an index", or their statement in the guide."""
    unchecked = []
    for revision in range(1, scripts.latest_revision() + 1):
        for index in list_added_indexes(revision):
            concurrent = index.statement.replace("IF NOT EXISTS", "CONCURRENTLY")
            check = [
                f"indisvalid FROM pg_index WHERE indexrelid = to_regclass('{index.name}')",
                f"pg_relation_size('{index.table}')",
                f"DROP INDEX CONCURRENTLY IF EXISTS %.{index.name};",
                concurrent.replace(" ON ", " ON %."),
            ]
            # SQL joins string constants that are on consecutive lines.
            previous = " ".join(re.sub(r"'\n\s*'", "", index.previous_statement).split())
            if concurrent not in guide or not all(text in previous for text in check):
                unchecked.append(index.name)
    return unchecked


def test_an_index_of_an_existing_table_is_checked_and_is_in_the_guide() -> None:
    guide = (ROOT / "docs/reference/upgrading.md").read_text(encoding="utf-8")
    assert not list_unchecked_indexes(guide), 'follow "Add an index" in docs/internals/migrations.md'


def test_an_index_without_its_check_or_guide_entry_is_noticed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    check, create = read_index_example()
    guide = create.replace("IF NOT EXISTS", "CONCURRENTLY")
    add_revisions(monkeypatch, tmp_path, {"outbox": [check, create]})
    assert "pillarbox_event_time" not in list_unchecked_indexes(guide)
    assert "pillarbox_event_time" in list_unchecked_indexes(guide="")
    (scripts.FOLDER / "postgresql" / f"{NEXT:04d}_outbox.sql").write_text(create)
    assert "pillarbox_event_time" in list_unchecked_indexes(guide)


def list_tables_scanned_by_upgrade(engine: Engine, revision: int) -> set[str]:
    """Build the revision's indexes, as an operator would. Then apply it, and list the large tables that it scans."""
    for index in list_added_indexes(revision):
        execute(engine, index.statement)
    existing = set(inspect(engine).get_table_names())
    engine.dispose()  # The counters of an open connection can include its earlier transactions.
    with engine.begin() as connection:
        install(connection, revision=revision)
        scanned = connection.scalars(text("SELECT relname FROM pg_stat_xact_user_tables WHERE seq_scan > 0"))
        small = {"pillarbox_meta", "pillarbox_partition", *scripts.REVISION_TABLES.values()}
        return existing.intersection(scanned) - small


@on_databases("postgres")
def test_no_upgrade_scans_a_large_table_while_it_blocks_the_application(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    plain_index = ["CREATE INDEX slow ON pillarbox_event (recorded_at)"]
    add_revisions(monkeypatch, tmp_path, {"outbox": read_index_example()}, {"outbox": plain_index})
    for revision in range(1, NEXT + 1):
        assert not list_tables_scanned_by_upgrade(engine, revision)
    assert list_tables_scanned_by_upgrade(engine, NEXT + 1) == {"pillarbox_event"}, "the check must notice this index"
