"""Outboxes with different table prefixes are independent within one schema, and one transaction can add to both."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine, inspect, text
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Event, Outbox, install
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.retention.pruner import ARCHIVE_TO_TABLE, Pruner
from pillarbox.core.retention.sql.lock import create_prune_lock
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.lock import MigrationTarget, migration_lock
from pillarbox.db.migrations.metadata import include_object
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.naming import NAMES, Naming, with_table_prefix
from pillarbox.errors import (
    ImplicitCommitError,
    InvalidEventError,
    MigrationLockedError,
    SchemaMismatchError,
    TablesMissingError,
    TransactionAbortedError,
)
from pillarbox.ops.sql.facts import count_deliveries
from pillarbox.support.config.models import RetentionConfig
from services.access import DATABASES, fresh_database
from tests.support.databases.revisions import CURRENT, NEXT, add_next_revision, run_script
from tests.support.outbox.pruning import run
from tests.support.outbox.sql_outbox import TABLES
from tests.support.plugins.services_fixtures import require_server
from tests.support.store.harness import ManualRelay

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

PREFIXES = ("shop_", "billing_")
SHOP, BILLING = (Outbox(table_prefix=prefix) for prefix in PREFIXES)


@pytest.fixture
def empty_engine(database_url: str) -> Iterator[Engine]:
    engine = create_own_engine(database_url, pool_size=8)
    yield engine
    engine.dispose()


@pytest.fixture(
    scope="module", params=["sqlite", *(pytest.param(name, marks=pytest.mark.services) for name in DATABASES)]
)
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """A database of each kind with both outboxes installed."""
    if request.param == "sqlite":
        with install_both(f"sqlite:///{tmp_path_factory.mktemp('prefixes') / 'both.db'}") as engine:
            yield engine
        return
    with fresh_database(require_server(request, request.param).url) as url, install_both(url) as engine:
        yield engine


@contextmanager
def install_both(url: str) -> Iterator[Engine]:
    engine = create_own_engine(url, pool_size=8)
    for prefix in PREFIXES:
        assert install(engine, ["outbox"], table_prefix=prefix)[0].startswith("Created")
    yield engine
    engine.dispose()


@pytest.fixture
def engine(shared: Engine) -> Engine:
    with shared.begin() as connection:
        for prefix in PREFIXES:
            for table in TABLES:
                connection.exec_driver_sql(f"DELETE FROM {Naming(prefix).name(table)}")
    return shared


def make_event(name: str) -> Event[dict[str, str]]:
    return Event({"name": name}, type="thing.happened", key="k")


def add_events(engine: Engine, outbox: Outbox, *names: str) -> list[str]:
    with engine.begin() as connection:
        return [str(outbox.add(connection, make_event(name), to="things").id) for name in names]


def stored_ids(engine: Engine, prefix: str) -> list[str]:
    """Return the IDs of the events that have a ready row, in insertion order."""
    sql = (
        f"SELECT e.event_id FROM pillarbox_{prefix}event e JOIN pillarbox_{prefix}ready r ON r.id = e.id ORDER BY e.id"
    )
    with engine.connect() as connection:
        return [str(event_id) for event_id in connection.scalars(text(sql))]


def test_every_outbox_object_has_the_prefix_and_inbox_objects_have_none(empty_engine: Engine) -> None:
    install(empty_engine, table_prefix="shop_")
    inspector = inspect(empty_engine)
    tables = set(inspector.get_table_names())
    expected_names = {name for name in NAMES if not name.startswith("pillarbox_archive")}
    assert {"pillarbox_inbox_event", "pillarbox_inbox_revision"} <= tables
    assert {name for name in tables if not name.startswith("pillarbox_inbox_")} <= {
        Naming("shop_").name(name) for name in expected_names
    }
    index_names = {str(index["name"]) for table in tables for index in inspector.get_indexes(table)} - {"None"}
    outbox_indexes = {name for name in index_names if not name.startswith(("sqlite_autoindex", "pillarbox_inbox_"))}
    assert outbox_indexes <= {Naming("shop_").name(name) for name in NAMES}
    assert {"pillarbox_shop_parked_due", "pillarbox_shop_hold_mode"} <= index_names
    if empty_engine.dialect.name == "postgresql":
        with empty_engine.connect() as connection:
            query = "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace"
            assert all(
                name.startswith(("pillarbox_shop_", "pillarbox_inbox_")) for name in connection.scalars(text(query))
            )
    assert not any(include_object(None, name, "table", True, None) for name in tables)


def test_install_creates_one_shared_inbox_and_is_idempotent(engine: Engine) -> None:
    assert "up to date" in install(engine, table_prefix="shop_")[0]
    assert all("up to date" in message for message in install(engine, table_prefix="billing_"))


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql57"], indirect=True)
def test_the_printed_ddl_creates_the_same_tables(empty_engine: Engine, database_url: str) -> None:
    run_script(database_url, ddl(empty_engine.dialect.name, ["outbox"], table_prefix="shop_"))
    assert "up to date" in install(empty_engine, ["outbox"], table_prefix="shop_")[0]
    add_events(empty_engine, SHOP, "a")


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_migrating_one_outbox_leaves_the_other_alone(
    empty_engine: Engine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    engine = empty_engine  # The shared outboxes must stay at the current revision.
    for prefix in ("shop_", "billing_"):
        install(engine, ["outbox"], table_prefix=prefix)
    shop_ids, billing_ids = add_events(engine, SHOP, "a", "b"), add_events(engine, BILLING, "c")
    add_next_revision(monkeypatch, tmp_path)
    assert install(engine, ["outbox"], table_prefix="shop_") == [
        f"Migrated the outbox from revision {CURRENT} to {NEXT}."
    ]
    billing_ids += add_events(engine, BILLING, "d")
    assert install(engine, ["outbox"], table_prefix="billing_") == [
        f"Migrated the outbox from revision {CURRENT} to {NEXT}."
    ]
    assert (stored_ids(engine, "shop_"), stored_ids(engine, "billing_")) == (shop_ids, billing_ids)


def test_one_transaction_adds_to_both_outboxes_and_savepoints_apply_to_each(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        first = SHOP.add(session, make_event("a"), to="things").id
        inner = session.begin_nested()
        BILLING.add_all(session, [make_event("b"), make_event("c")], to="things")
        inner.rollback()
        second = BILLING.add(session, make_event("d"), to="things").id
    assert (stored_ids(engine, "shop_"), stored_ids(engine, "billing_")) == ([str(first)], [str(second)])


def test_a_duplicate_event_id_is_refused_only_within_the_same_outbox(engine: Engine) -> None:
    with engine.begin() as connection:
        queued = SHOP.add(connection, make_event("a"), to="things")
        BILLING.add(connection, Event({}, type="t", id=queued.id), to="things")
    with pytest.raises(InvalidEventError, match="already contains"), engine.begin() as connection:
        SHOP.add(connection, Event({}, type="t", id=queued.id), to="things")


def test_a_missing_outbox_is_reported_with_its_prefix(engine: Engine) -> None:
    with pytest.raises(TablesMissingError, match=r"no table pillarbox_refunds_meta.*init --table-prefix refunds_ "):
        add_events(engine, Outbox(table_prefix="refunds_"), "a")
    with pytest.raises(TablesMissingError, match="no table pillarbox_meta"):
        add_events(engine, Outbox(), "a")


@pytest.mark.parametrize("shared", ["postgres"], indirect=True)
@pytest.mark.parametrize("has_same_id", [False, True])
def test_after_a_caught_error_the_commit_looks_for_each_event_in_its_own_outbox(
    engine: Engine, has_same_id: bool
) -> None:
    with engine.begin() as connection:
        first = SHOP.add(connection, make_event("a"), to="things").id
        inner = connection.begin_nested()
        SHOP.add(connection, make_event("b"), to="things")
        with pytest.raises(ProgrammingError):
            connection.execute(text("SELECT * FROM nowhere"))
        inner.rollback()
        event = Event({}, type="t", id=first if has_same_id else None)
        second = BILLING.add(connection, event, to="things").id
    assert (stored_ids(engine, "shop_"), stored_ids(engine, "billing_")) == ([str(first)], [str(second)])


@pytest.mark.parametrize("shared", ["mysql", "mariadb"], indirect=True)
def test_an_implicit_commit_reports_the_events_of_both_outboxes(engine: Engine) -> None:
    with engine.connect() as connection:
        SHOP.add(connection, make_event("a"), to="things")
        BILLING.add(connection, make_event("b"), to="things")
        connection.execute(text("PREPARE hidden FROM 'DROP TABLE IF EXISTS nothing'"))
        with pytest.raises(ImplicitCommitError, match="2 event"):
            connection.execute(text("EXECUTE hidden"))
    assert len(stored_ids(engine, "shop_") + stored_ids(engine, "billing_")) == 2


@pytest.mark.parametrize("shared", ["postgres"], indirect=True)
def test_a_swallowed_error_reports_the_events_of_both_outboxes(engine: Engine) -> None:
    with engine.connect() as connection:
        SHOP.add(connection, make_event("a"), to="things")
        BILLING.add(connection, make_event("b"), to="things")
        with pytest.raises(ProgrammingError):
            connection.execute(text("SELECT * FROM nowhere"))
        with pytest.raises(TransactionAbortedError, match="rolled back 2"):
            connection.commit()


def test_each_outbox_is_claimed_counted_archived_and_pruned_separately(engine: Engine) -> None:
    add_events(engine, SHOP, "a", "b", "c")
    add_events(engine, BILLING, "d")
    shop_engine = with_table_prefix(engine, "shop_")
    relay = ManualRelay(SqlStore(shop_engine, relay_id="r", lease=60.0)).enter()
    assert relay.settle(sent=relay.read()).sent == 3
    billing_lock, shop_lock = create_prune_lock(with_table_prefix(engine, "billing_")), create_prune_lock(shop_engine)
    assert billing_lock.try_acquire()
    try:
        pruner = Pruner(shop_engine, RetentionConfig(keep=0.0, archive=ARCHIVE_TO_TABLE))
        run(pruner)
        assert shop_lock.try_acquire()
        assert Pruner(shop_engine, RetentionConfig()).step().locked_out
    finally:
        billing_lock.release()
        shop_lock.release()
    assert pruner.removed == 2  # the event with the highest ID is kept
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT COUNT(*) FROM pillarbox_shop_archive_delivery")) == 2
        assert connection.scalars(text("SELECT destination_no FROM pillarbox_billing_ready")).all() == [0]
    with shop_engine.connect() as connection:
        assert count_deliveries(connection)["SENT"] == 1
    assert not inspect(engine).has_table("pillarbox_archive")
    assert not inspect(engine).has_table("pillarbox_billing_archive")


@pytest.mark.parametrize("shared", ["postgres", "mysql"], indirect=True)
def test_each_outbox_has_its_own_migration_lock(engine: Engine) -> None:
    target = MigrationTarget(engine, "shop_")
    with migration_lock(target, 5.0, ["outbox"]):
        assert "up to date" in install(engine, ["outbox"], timeout=1.0, table_prefix="billing_")[0]
        with pytest.raises(MigrationLockedError):
            install(engine, ["outbox"], timeout=1.0, table_prefix="shop_")


@pytest.mark.parametrize("shared", ["sqlite"], indirect=True)
def test_the_async_outbox_accepts_a_prefix(engine: Engine) -> None:
    async def add() -> str:
        bind = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        async with AsyncSession(bind) as session, session.begin():
            queued = await AsyncOutbox(bind, table_prefix="shop_").add(session, make_event("a"), to="things")
        await bind.dispose()
        return str(queued.id)

    assert [asyncio.run(add())] == stored_ids(engine, "shop_")


@pytest.mark.parametrize("database_name", ["postgres", "mysql57"], indirect=True)
def test_the_longest_prefix_works_from_install_to_prune(empty_engine: Engine) -> None:
    prefix = "a" * 29 + "_"
    install(empty_engine, ["outbox"], table_prefix=prefix)
    add_events(empty_engine, Outbox(table_prefix=prefix), "a", "b")
    relay = ManualRelay(SqlStore(with_table_prefix(empty_engine, prefix), relay_id="r", lease=60.0)).enter()
    assert relay.settle(sent=relay.read()).sent == 2
    pruner = Pruner(with_table_prefix(empty_engine, prefix), RetentionConfig(keep=0.0, archive=ARCHIVE_TO_TABLE))
    run(pruner, pause=partial(threading.Event().wait))
    assert pruner.removed == 1


def test_a_wrong_number_of_partitions_is_explained_with_a_prefix_too(postgres_url: str) -> None:
    install(engine := create_engine(postgres_url), ["outbox"], table_prefix="shop_")
    with engine.begin() as connection:
        connection.execute(text("UPDATE pillarbox_shop_meta SET partitions = 1"))
    with pytest.raises(SchemaMismatchError, match="number of partitions"):
        add_events(engine, Outbox(table_prefix="shop_"), "a", "b", "c")
    engine.dispose()
