"""A migration delays ``add`` by about a second at most, whichever tables it changes and whichever are in use.

The rule is in ``db/migrations/table_locks.py``. These tests count how often in a row the server shows one ``add``
waiting behind a waiting migration. The samples are at least `SAMPLE_INTERVAL` apart, so a slow machine gets fewer.
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import psycopg
import pymysql
import pytest
from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.exc import DBAPIError

from pillarbox import Event, Outbox, install
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.migrations.scripts import PARTS
from pillarbox.db.migrations.table_locks import SELECT_WAIT_MS
from pillarbox.errors import MigrationLockedError
from services.waiting import wait_until
from tests.support.databases.migrations import columns, on_databases
from tests.support.databases.mysql_sessions import list_other_sessions
from tests.support.databases.revisions import CURRENT, NEXT, add_next_revision, add_revisions, run_script
from tests.support.deadlines import FOREVER

SAMPLE_INTERVAL = 0.35
MAX_SAMPLES = 3  # One second has room for two or three.
BRIEF, LONG = 2, 5  # For how many samples a transaction blocks the migration: almost one attempt, or several.
TABLES = [
    "pillarbox_inbox_event",
    "pillarbox_inbox_hold",
    "pillarbox_event",
    "pillarbox_parked",
    "pillarbox_ready",
    "pillarbox_receipt",
]
CALLERS = ["engine", "one transaction", "one call per part", "one call per revision"]


@dataclass
class Case:
    """The tables that each new revision changes, the tables that transactions use, and how `install` is called."""

    revisions: list[list[str]]
    busy: dict[str, int]
    caller: str


def generate_case(seed: int) -> Case:
    rng = random.Random(seed)
    revisions = [rng.sample(TABLES, rng.randint(2, 5)) for _ in range(rng.randint(1, 2))]
    changed = sorted({table for tables in revisions for table in tables})
    busy = {table: rng.choice([BRIEF, BRIEF, LONG]) for table in rng.sample(changed, min(3, len(changed)))}
    return Case(revisions, busy, CALLERS[seed % len(CALLERS)])


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = create_engine(database_url)
    install(engine)
    yield engine
    engine.dispose()


def migrate(engine: Engine, case: Case) -> None:
    if case.caller == "engine":
        install(engine, timeout=FOREVER)
        return
    with engine.begin() as connection:
        if case.caller == "one call per part":
            install(connection, ["outbox"], timeout=FOREVER)
        elif case.caller == "one call per revision":
            install(connection, revision=NEXT, timeout=FOREVER)
        install(connection, timeout=FOREVER)


def read_waits(engine: Engine) -> tuple[str | None, bool]:
    """Return the table that the migration waits for, and whether another session waits too."""
    if engine.dialect.name == "postgresql":
        sql = (
            "SELECT mode || ' ' || relname FROM pg_locks JOIN pg_class c ON c.oid = relation WHERE NOT granted"
            " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        )
        with engine.connect() as connection:
            waiting = connection.scalars(text(sql)).all()
    else:
        with engine.connect() as connection:
            waiting = [row.Info for row in list_other_sessions(connection) if "metadata lock" in (row.State or "")]
    waits = [re.match(r"(?:AccessExclusiveLock|ALTER TABLE) (\w+)", wait) for wait in waiting]
    return next((match[1] for match in waits if match), None), None in waits


def check_case(engine: Engine, case: Case, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    revisions = []
    for number, tables in enumerate(case.revisions):
        statements = [f"ALTER TABLE {table} ADD COLUMN added_{number} INTEGER" for table in tables]
        revisions.append({part: [sql for sql in statements if ("inbox" in sql) == (part == "inbox")] for part in PARTS})
    add_revisions(monkeypatch, tmp_path, *revisions)
    outbox, samples_left = Outbox(engine), dict(case.busy)

    def add() -> None:
        with engine.begin() as connection:
            outbox.add(connection, Event({}, type="ordered"), to="orders")

    with ThreadPoolExecutor(2) as threads, ExitStack() as stack:
        transactions = {table: stack.enter_context(engine.connect()) for table in case.busy}
        for table, connection in transactions.items():
            connection.execute(text(f"SELECT count(*) FROM {table}"))
        adding, blocked_samples = threads.submit(add), 0
        adding.result()
        migration = threads.submit(migrate, engine, case)
        while wait_until(lambda: migration.done() or read_waits(engine)[0]) and not migration.done():
            if adding.done():
                adding.result()
                adding, blocked_samples = threads.submit(add), 0
            time.sleep(SAMPLE_INTERVAL)
            awaited_table, add_waits = read_waits(engine)
            if awaited_table and add_waits:
                blocked_samples += 1
                assert blocked_samples <= MAX_SAMPLES, f"one add() waited too long in {case}"
            if awaited_table in samples_left:
                samples_left[awaited_table] -= 1
                if samples_left[awaited_table] == 0:
                    transactions[awaited_table].rollback()
        adding.result()

    if error := migration.exception():  # A later call in the same transaction must give up instead of waiting.
        assert isinstance(error, MigrationLockedError), error
        assert "transaction_per_migration" in str(error)
        assert case.caller.startswith("one call per")
        install(engine)
    for number, tables in enumerate(case.revisions):
        assert all(f"added_{number}" in columns(engine, table) for table in tables)


BOTH_PARTS = ["pillarbox_event", "pillarbox_inbox_event"]
OUTBOX = ["pillarbox_event", "pillarbox_ready", "pillarbox_receipt"]


@pytest.mark.matrix("once")
@on_databases("postgres", "mysql")
def test_the_waits_for_several_tables_do_not_add_up(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    check_case(engine, Case([OUTBOX], dict.fromkeys(OUTBOX[:2], BRIEF), "engine"), monkeypatch, tmp_path)


@on_databases("postgres")
@pytest.mark.parametrize("caller", [pytest.param("engine", marks=pytest.mark.long), "one call per part"])
def test_the_outbox_is_not_locked_while_the_migration_waits_for_a_long_handler(
    engine: Engine, caller: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    check_case(engine, Case([BOTH_PARTS], {"pillarbox_inbox_event": LONG}, caller), monkeypatch, tmp_path)


@pytest.mark.long
@on_databases("postgres", "mysql")
@pytest.mark.parametrize("seed", range(12))
def test_generated_migrations_delay_add_by_about_a_second_at_most(
    engine: Engine, seed: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    check_case(engine, generate_case(seed), monkeypatch, tmp_path)


@on_databases("postgres", "mysql")
def test_a_printed_migration_gives_up_instead_of_blocking_the_application(
    engine: Engine, database_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    add_next_revision(monkeypatch, tmp_path)
    with engine.connect() as handler:
        handler.execute(text("SELECT count(*) FROM pillarbox_inbox_event"))
        with pytest.raises((psycopg.Error, pymysql.Error), match="timeout"):
            run_script(database_url, ddl(engine.dialect.name, since=CURRENT))
    assert install(engine)[1] == f"Migrated the inbox from revision {CURRENT} to {NEXT}."


def upgrade(connection: Connection, since: int, *, printed: bool) -> None:
    if printed:
        connection.exec_driver_sql(ddl("postgresql", since=since, revision=since + 1, in_transaction=True))
    else:
        install(connection, revision=since + 1, timeout=0)


@on_databases("postgres")
@pytest.mark.parametrize("printed", [False, True], ids=["install", "printed"])
@pytest.mark.parametrize("locked", ["pillarbox_ready", "orders"])
def test_a_migration_that_already_blocks_the_application_does_not_deadlock_with_it(
    engine: Engine, locked: str, printed: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    revisions = [
        {"outbox": [f"ALTER TABLE {table} ADD added INTEGER"]} for table in ("pillarbox_ready", "pillarbox_event")
    ]
    add_revisions(monkeypatch, tmp_path, *revisions)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (id INTEGER)"))

    def place_order() -> None:
        with engine.begin() as connection:
            connection.execute(text("SET LOCAL deadlock_timeout = 600"))  # It expires during the last upgrade.
            Outbox().add(connection, Event({}, type="ordered"), to="orders")
            connection.execute(text("INSERT INTO orders VALUES (1)"))

    with ThreadPoolExecutor(1) as threads, engine.connect() as migration:
        upgrade(migration, CURRENT, printed=printed)
        if locked == "orders":
            migration.commit()
            migration.execute(text("ALTER TABLE orders ADD total INTEGER"))
        ordering = threads.submit(place_order)
        wait_until(lambda: read_waits(engine)[1])
        with pytest.raises((MigrationLockedError, DBAPIError), match=r"cannot wait for them|could not obtain lock"):
            upgrade(migration, NEXT, printed=printed)
    ordering.result()


@on_databases("postgres")
def test_an_attempt_ends_before_a_lowered_deadlock_timeout(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("SET LOCAL deadlock_timeout = '200ms'"))
        assert connection.scalar(text(SELECT_WAIT_MS)) == 160
        connection.execute(text("SET LOCAL deadlock_timeout = '1min'"))
        assert connection.scalar(text(SELECT_WAIT_MS)) == 800
