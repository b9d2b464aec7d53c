"""A key's events follow the order of the changes to its row, whether ``add`` comes before or after the write.

Each event's type is the value that its transaction gives to the row. So the last event must match the row.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Event, Exchange, Outbox, install
from pillarbox.db.dialects import MYSQL
from pillarbox.errors import EventOvertakenError, ImplicitCommitError
from services.access import unique
from tests.support.outbox.shop import ASYNC, Order, on_drivers

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database")]

SERVERS = ("postgres-psycopg", "mysql-pymysql", "mysql57-pymysql", "mariadb-pymysql")
on_servers = on_drivers(*SERVERS)
on_postgres = on_drivers("postgres-psycopg")

outbox = Outbox()


class Item:
    """A row of the orders table, whose ID is the key of its events."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        with Session(engine) as session, session.begin():
            order = Order(name="new")
            session.add(order)
            session.flush()
            self.id = order.id

    def event(self, name: str, **options: Any) -> Event[Any]:
        return Event({}, type=name, key=str(self.id), **options)

    def add(self, target: Connection | Session, name: str, **options: Any) -> None:
        outbox.add(target, self.event(name), **{"to": "orders", **options})

    def update(self, target: Connection | Session, name: str) -> None:
        target.execute(text("UPDATE orders SET name = :name WHERE id = :id"), {"name": name, "id": self.id})

    def overtake(self) -> None:
        with self.engine.begin() as connection:
            self.update(connection, "other")
            self.add(connection, "other")

    def queued(self, table: str = "pillarbox_") -> list[str]:
        """Return the type of each queued delivery in order, and check that no event or delivery lacks the other."""
        sql = (
            f"SELECT event_type FROM {table}event e JOIN {table}ready r ON r.id = e.id"
            " WHERE event_key = :key ORDER BY e.id"
        )
        dangling = f"SELECT id FROM {table}ready WHERE id NOT IN (SELECT id FROM {table}event)"
        orphans = (
            f"SELECT id FROM {table}event"
            f" WHERE id NOT IN (SELECT id FROM {table}ready UNION SELECT id FROM {table}parked)"
        )
        with self.engine.connect() as connection:
            assert connection.scalars(text(f"{dangling} UNION {orphans}")).all() == []
            return list(connection.scalars(text(sql), {"key": str(self.id)}))

    def row_ids(self, connection: Connection) -> list[int]:
        sql = "SELECT id FROM pillarbox_event WHERE event_key = :key ORDER BY id"
        return list(connection.scalars(text(sql), {"key": str(self.id)}))


@pytest.fixture
def item(engine: Engine) -> Iterator[Item]:
    """Let the application change a row that is newer than its snapshot, which MariaDB refuses from 11.6.

    Pillarbox's own statements still run with the server's check.
    """

    def skip_snapshot_check(_connection: Any, _cursor: Any, sql: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return (MYSQL.no_snapshot_check + sql if sql.startswith("UPDATE orders") else sql), parameters

    with ExitStack() as stack:
        if getattr(engine.dialect, "is_mariadb", False):
            event.listen(Engine, "before_cursor_execute", skip_snapshot_check, retval=True)
            stack.callback(event.remove, Engine, "before_cursor_execute", skip_snapshot_check)
        yield Item(engine)


def execute(engine: Engine, *statements: str) -> None:
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(text(statement))


def record_statements(connection: Connection) -> list[str]:
    statements: list[str] = []
    event.listen(connection, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    return statements


def change_then_add(session: Session, item: Item) -> None:
    session.get_one(Order, item.id).name = "mine"
    item.add(session, "mine")
    item.overtake()


def add_before_flush(session: Session, item: Item) -> None:
    session.get_one(Order, item.id).name = "mine"
    event.listen(session, "before_flush", lambda *_: (item.add(session, "mine"), item.overtake()), once=True)


def add_then_update(session: Session, item: Item) -> None:
    item.add(session, "mine")
    item.overtake()
    item.update(session, "mine")


def add_then_update_in_savepoints(session: Session, item: Item) -> None:
    with session.begin_nested():
        item.add(session, "mine")

    item.overtake()  # On MySQL, the rollback of an insert would make this wait.
    with session.begin_nested() as savepoint:
        item.add(session, "undone")
        savepoint.rollback()
    with session.begin_nested():
        item.update(session, "mine")


def add_and_roll_back_in_sql(session: Session, item: Item) -> None:
    item.add(session, "mine")
    item.overtake()
    session.execute(text("SAVEPOINT unnoticed"))
    item.add(session, "undone")
    session.execute(text("ROLLBACK TO SAVEPOINT unnoticed"))
    item.update(session, "mine")


def add_with_a_past_due_time(session: Session, item: Item) -> None:
    item.add(session, "mine", available_at=datetime.now(UTC) - timedelta(hours=1))
    item.add(session, "scheduled", available_at=datetime.now(UTC) + timedelta(hours=1))
    item.overtake()
    item.update(session, "mine")


@on_drivers(*SERVERS, "postgres-psycopg2", "mysql-mysqldb")
@pytest.mark.parametrize(
    "write",
    [
        change_then_add,
        add_before_flush,
        add_then_update,
        add_then_update_in_savepoints,
        add_and_roll_back_in_sql,
        add_with_a_past_due_time,
    ],
)
def test_an_overtaken_event_moves_behind_the_earlier_change(item: Item, write: Callable[[Session, Item], None]) -> None:
    with Session(item.engine) as session, session.begin():
        session.get(Order, item.id)  # On MySQL, the snapshot now hides the other event.
        write(session, item)

    assert item.queued() == ["other", "mine"]


@on_drivers("mariadb-pymysql")
def test_no_overtaken_event_remains_if_mariadb_refuses_the_change_of_its_row(engine: Engine) -> None:
    item = Item(engine)
    with engine.connect() as connection:
        connection.execute(text("SET innodb_snapshot_isolation = ON"))
        connection.commit()
        with pytest.raises(DBAPIError, match="1020"), Session(connection) as session, session.begin():
            change_then_add(session, item)
        connection.invalidate()

    assert item.queued() == ["other"]


@on_drivers(*(name for name in ASYNC if "sqlite" not in name and "102" not in name), fixture="async_engine")
def test_an_overtaken_event_of_an_async_session_moves(async_engine: AsyncEngine, reader: Engine) -> None:
    item = Item(reader)

    async def write() -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            (await session.get_one(Order, item.id)).name = "mine"
            await AsyncOutbox().add_all(session, [item.event("first"), item.event("mine")], to="orders")
            item.overtake()

    asyncio.run(write())
    assert item.queued() == ["other", "first", "mine"]


@on_servers
def test_a_transactions_events_move_together_with_all_their_destinations(item: Item) -> None:
    others = [Event({}, type="bulk", key=f"{item.id}.{number}") for number in range(250)]
    with item.engine.connect() as connection:
        outbox.add_all(connection, others, to="orders")
        item.add(connection, "first", to=["orders", "audit"])
        item.overtake()
        item.update(connection, "mine")
        item.add(connection, "mine")
        statements = record_statements(connection)
        connection.commit()

        first_other = connection.scalar(text(f"SELECT MIN(id) FROM pillarbox_event WHERE event_key = '{item.id}.0'"))
        assert first_other > item.row_ids(connection)[0]

    assert item.queued() == ["other", "first", "first", "mine"]
    assert len(statements) < 20


@on_servers
def test_a_move_changes_only_an_events_row_id_and_the_time_of_its_recording(item: Item) -> None:
    def read_event(connection: Connection) -> dict[str, Any]:
        sql = text("SELECT * FROM pillarbox_event WHERE event_type = 'mine' AND event_key = :key")
        return dict(connection.execute(sql, {"key": str(item.id)}).mappings().one())

    mine = item.event("mine", aggregate=("order", "ü"), headers={"tenant": "7"}, version=3)
    with item.engine.connect() as connection:
        outbox.add(connection, mine, to=[Exchange("orders", "paid"), "audit"])
        before = read_event(connection)
        item.overtake()
        item.update(connection, "mine")
        connection.commit()
        after = read_event(connection)

    assert None not in before.values(), "give the event a value for each column"
    assert {column for column in before if before[column] != after[column]} == {"id", "recorded_at"}


@on_servers
def test_an_event_whose_type_is_a_space_is_not_lost_in_a_move(item: Item) -> None:
    """MySQL ignores trailing spaces when it compares text."""
    with item.engine.begin() as connection:
        item.add(connection, " ")
        item.overtake()
        item.update(connection, "mine")

    assert item.queued() == ["other", " "]


@on_drivers("mariadb-pymysql")
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_mariadb_keeps_the_order_without_skipping_locked_rows(item: Item, level: str) -> None:
    """It queues for each such row, so one in about fifty simultaneous commits would end in a deadlock."""
    with item.engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
        connection.execute(text(f"SET TRANSACTION ISOLATION LEVEL {level}"))
        connection.execute(text("SELECT COUNT(*) FROM orders"))
        item.add(connection, "mine")
        item.overtake()
        connection.execute(text("INSERT INTO orders (name) VALUES ('mine')"))
        statements = record_statements(connection)
        connection.commit()

    assert item.queued() == ["other", "mine"]
    assert not [statement for statement in statements if "SKIP LOCKED" in statement]


@on_drivers("mariadb-pymysql")
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_mariadb_moves_no_event_of_concurrent_transactions_with_different_keys(engine: Engine, level: str) -> None:
    items = [Item(engine) for _ in range(6)]
    for item in items:
        item.overtake()  # The index entry that follows each key is then a committed one.

    with ExitStack() as stack:
        writers = {item: stack.enter_context(engine.connect()) for item in items}
        for item, connection in writers.items():
            item.add(connection.execution_options(isolation_level=level), "mine")
            item.update(connection, "mine")

        row_ids = [item.row_ids(connection) for item, connection in writers.items()]
        for connection in writers.values():
            connection.commit()

        assert [item.row_ids(connection) for item, connection in writers.items()] == row_ids


@on_drivers("mariadb-pymysql")
def test_mariadb_moves_an_event_if_a_locked_one_hides_the_event_that_has_overtaken_it(item: Item) -> None:
    errors: list[Any] = []
    with item.engine.connect() as connection, item.engine.connect() as unfinished:
        item.add(connection, "mine")
        item.add(unfinished, "rolled back")
        item.overtake()
        item.update(connection, "mine")
        event.listen(item.engine, "handle_error", listener := lambda context: errors.append(context))
        connection.commit()
        event.remove(item.engine, "handle_error", listener)
        unfinished.rollback()

    assert item.queued() == ["other", "mine"]
    assert errors == []


@on_drivers("mariadb-pymysql")
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_mariadb_looks_past_a_transactions_own_events_of_a_key(item: Item, is_overtaken: bool) -> None:
    following = Item(item.engine)
    with item.engine.connect() as connection:
        for name in ("first", "second", "mine"):
            item.add(connection, name)
        (item if is_overtaken else following).overtake()
        item.update(connection, "mine")
        row_ids = item.row_ids(connection)
        connection.commit()
        has_moved = item.row_ids(connection)[-3:] != row_ids[:3]

    assert has_moved == is_overtaken
    assert item.queued() == ["other"] * is_overtaken + ["first", "second", "mine"]


@on_drivers("mysql-pymysql", "mariadb-pymysql")
def test_events_move_in_a_session_with_safe_updates(item: Item) -> None:
    second = Item(item.engine)
    with create_engine(item.engine.url, poolclass=NullPool).begin() as connection:
        connection.execute(text("SET sql_safe_updates = 1"))
        second.add(connection, "mine")
        item.add(connection, "mine")
        item.overtake()
        item.update(connection, "mine")

    assert (item.queued(), second.queued()) == (["other", "mine"], ["mine"])


@on_postgres
def test_the_estimated_cost_of_the_check_does_not_grow_with_the_outbox(item: Item) -> None:
    """Above ``jit_above_cost``, the server would compile the statement in each commit."""
    fill = """
        INSERT INTO pillarbox_event (
            event_id, event_key, event_type, schema_version, destination, content_type, payload, occurred_at,
            recorded_at
        )
        SELECT n, md5(CAST(n AS text)), 'old', 1, '', '', '', now(), now() FROM generate_series(1, 30000) n
    """
    with item.engine.connect() as connection:
        statements = []
        event.listen(connection, "before_cursor_execute", lambda *arguments: statements.append(arguments[2:4]))
        item.add(connection, "mine")
        item.update(connection, "mine")
        connection.commit()
        [(check, parameters)] = [statement for statement in statements if "LATERAL" in statement[0]]

        connection.exec_driver_sql(f"{fill}; ANALYZE pillarbox_event")
        [plan] = connection.exec_driver_sql(f"EXPLAIN (FORMAT JSON) {check}", parameters).scalar_one()

    assert plan["Plan"]["Total Cost"] < 50


@on_servers
def test_an_event_moves_if_only_another_key_of_its_transaction_was_overtaken(item: Item) -> None:
    second = Item(item.engine)
    with item.engine.begin() as connection:
        item.row_ids(connection)  # On MySQL, the snapshot now hides the other event.
        second.add(connection, "mine")
        item.add(connection, "mine")
        item.overtake()
        item.update(connection, "mine")

    assert (item.queued(), second.queued()) == (["other", "mine"], ["mine"])


@on_servers
def test_events_of_two_keys_keep_their_row_ids_if_no_other_event_was_added(item: Item) -> None:
    second = Item(item.engine)
    with item.engine.connect() as connection:
        second.add(connection, "mine")
        item.add(connection, "mine")
        item.update(connection, "mine")
        row_ids = item.row_ids(connection)
        connection.commit()

        assert item.row_ids(connection) == row_ids

    assert (item.queued(), second.queued()) == (["mine"], ["mine"])


@on_servers
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_an_event_moves_behind_that_of_a_transaction_that_only_locked_the_row(item: Item, isolation: str) -> None:
    with item.engine.execution_options(isolation_level=isolation).begin() as connection:
        item.row_ids(connection)
        item.add(connection, "mine")
        with item.engine.begin() as other:
            other.execute(text(f"SELECT name FROM orders WHERE id = {item.id} FOR UPDATE"))
            item.add(other, "snapshot")
        item.update(connection, "mine")

    assert item.queued() == ["snapshot", "mine"]


@on_postgres
def test_a_function_in_a_query_counts_as_a_write(item: Item) -> None:
    body = f"UPDATE orders SET name = ''mine'' WHERE id = {item.id}"
    execute(item.engine, f"CREATE FUNCTION rename_order() RETURNS void AS '{body}' LANGUAGE sql")
    with item.engine.begin() as connection:
        item.add(connection, "mine")
        item.overtake()
        connection.execute(text("SELECT rename_order()"))

    assert item.queued() == ["other", "mine"]


@on_drivers("postgres-psycopg", "mariadb-pymysql")
def test_an_update_behind_a_reading_keyword_counts_as_a_write(item: Item) -> None:
    prefix = (
        "EXPLAIN ANALYZE" if item.engine.name == "postgresql" else "SET STATEMENT innodb_snapshot_isolation = 0 FOR"
    )
    with item.engine.begin() as connection:
        item.add(connection, "mine")
        item.overtake()
        connection.execute(text(f"{prefix} UPDATE orders SET name = 'mine' WHERE id = {item.id}"))

    assert item.queued() == ["other", "mine"]


@on_postgres
@pytest.mark.parametrize("statement", ["COMMIT", "END", "PREPARE TRANSACTION ''"])
def test_a_statement_that_would_commit_without_the_move_is_refused(item: Item, statement: str) -> None:
    with item.engine.begin() as connection:
        item.add(connection, "mine")
        item.overtake()
        item.update(connection, "mine")
        # PostgreSQL cannot prepare a transaction that has used a temporary table, so a failed test leaves none behind.
        connection.execute(text("CREATE TEMPORARY TABLE scratch (a int) ON COMMIT DROP"))
        with pytest.raises(ImplicitCommitError, match="was not run"):
            connection.execute(text(statement))

    assert item.queued() == ["other", "mine"]


@on_drivers("mysql-pymysql", "mysql-mysqldb", "mariadb-pymysql")
@pytest.mark.parametrize("ending", ["XA PREPARE '{}'", "XA COMMIT '{}' ONE PHASE"])
def test_an_xa_transaction_in_plain_sql_cannot_commit_events(item: Item, ending: str) -> None:
    """Its events could not move, and Debezium would publish them at XA PREPARE."""
    name = unique("xa")
    with item.engine.connect() as connection:
        connection.execute(text(f"XA START '{name}'"))
        item.add(connection, "mine")
        connection.execute(text(f"XA END '{name}'"))
        try:
            with pytest.raises(ImplicitCommitError, match=r"was not run.*twophase"):
                connection.execute(text(ending.format(name)))
        finally:
            connection.invalidate()
            with suppress(DBAPIError):  # If the test fails, its prepared transaction must not keep its locks.
                execute(item.engine.execution_options(isolation_level="AUTOCOMMIT"), f"XA ROLLBACK '{name}'")

    assert item.queued() == []


@on_servers
def test_a_transaction_that_writes_first_runs_no_further_statement(item: Item) -> None:
    with item.engine.connect() as connection:
        item.update(connection, "mine")
        item.add(connection, "first")
        item.add(connection, "mine")
        connection.execute(text("SELECT COUNT(*) FROM orders WHERE id IN (1, 2)"))
        statements = record_statements(connection)
        connection.commit()

    assert statements == []


@on_servers
def test_events_that_nothing_has_overtaken_cost_one_query_and_keep_their_row_ids(item: Item) -> None:
    item.overtake()  # This is an earlier event of the same key.
    with item.engine.connect() as connection:
        item.add(connection, "first")
        item.add(connection, "mine")
        item.update(connection, "mine")
        row_ids = item.row_ids(connection)
        statements = record_statements(connection)
        connection.commit()

        assert len(statements) == 1
        assert item.row_ids(connection) == row_ids


@on_servers
def test_the_commit_does_not_wait_for_an_open_transaction_of_the_same_key(item: Item) -> None:
    with item.engine.connect() as first, item.engine.connect() as second:
        item.add(first, "first")
        item.add(second, "second")
        item.update(first, "first")
        first.commit()
        item.update(second, "second")
        second.commit()

    assert item.queued() == ["first", "second"]


@on_servers
@pytest.mark.parametrize("shared", ["row", "key", "nothing"])
def test_concurrent_transactions_stay_in_order_and_do_not_deadlock(engine: Engine, shared: str) -> None:
    items = [Item(engine) for _ in range(4)]
    changes: list[str] = []

    def write(thread: int) -> None:
        keyed = items[thread if shared == "nothing" else 0]
        changed = items[0 if shared == "row" else thread]
        for number in range(25):
            name = f"{thread}.{number}"
            with engine.begin() as connection:
                keyed.add(connection, name)
                changed.update(connection, name)
                changes.append(name)  # The transaction has the row's lock.

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(4)))

    queued = [name for item in items for name in item.queued()]
    assert sorted(queued) == sorted(changes)
    assert shared != "row" or queued == changes


@on_postgres
def test_serializable_transactions_on_unrelated_rows_do_not_conflict(engine: Engine) -> None:
    items = Item(engine), Item(engine)
    serializable = engine.execution_options(isolation_level="SERIALIZABLE")
    with serializable.connect() as first, serializable.connect() as second:
        for item, connection in zip(items, (first, second), strict=True):
            item.add(connection, "mine")
            connection.execute(text("INSERT INTO orders (name) VALUES ('unrelated')"))

        first.commit()
        second.commit()

    assert [item.queued() for item in items] == [["mine"], ["mine"]]


@on_postgres
def test_a_connection_that_is_lost_before_the_check_reaches_the_error_listeners_and_the_pool(item: Item) -> None:
    pooled, errors = create_engine(item.engine.url), []
    event.listen(pooled, "handle_error", lambda context: errors.append(context.is_disconnect))
    with pooled.connect() as first, pooled.connect() as second:
        process_ids = [connection.scalar(text("SELECT pg_backend_pid()")) for connection in (first, second)]

    with pooled.connect() as connection:
        item.add(connection, "lost")
        item.update(connection, "lost")
        execute(item.engine, *(f"SELECT pg_terminate_backend({number}, 5000)" for number in process_ids))
        with pytest.raises(DBAPIError):
            connection.commit()

    with pooled.begin() as retry:
        item.add(retry, "mine")

    pooled.dispose()
    assert (errors, item.queued()) == ([True], ["mine"])


@on_servers
def test_an_event_moves_before_a_two_phase_commit(item: Item) -> None:
    with item.engine.connect() as connection:
        transaction = connection.begin_twophase()
        item.add(connection, "mine")
        item.overtake()
        item.update(connection, "mine")
        if connection.dialect.name != "postgresql":  # By default, PostgreSQL has no prepared transactions.
            transaction.prepare()
        transaction.commit()

    assert item.queued() == ["other", "mine"]


@on_servers
def test_nothing_moves_under_debezium_which_follows_the_commits(item: Item) -> None:
    execute(item.engine, "UPDATE pillarbox_meta SET mode = 'debezium'")
    try:
        with Session(item.engine) as session, session.begin():
            add_then_update(session, item)
    finally:
        execute(item.engine, "UPDATE pillarbox_meta SET mode = 'polling'")

    assert item.queued() == ["mine", "other"]


@on_servers
def test_an_event_moves_in_its_own_outbox_after_a_switch_of_the_schema(item: Item) -> None:
    install(item.engine, table_prefix="shop_")
    prefixed = Outbox(table_prefix="shop_")
    is_postgres = item.engine.name == "postgresql"
    with item.engine.connect() as connection:
        prefixed.add(connection, item.event("mine"), to="orders")
        with item.engine.begin() as other:
            prefixed.add(other, item.event("other"), to="orders")

        item.update(connection, "mine")
        connection.execute(text("SET search_path TO pg_catalog" if is_postgres else "USE information_schema"))
        connection.commit()
        connection.invalidate()

    assert item.queued("pillarbox_shop_") == ["other", "mine"]


@on_postgres
def test_an_event_is_found_in_its_own_outbox_after_a_caught_error_and_a_switch_of_the_schema(item: Item) -> None:
    with item.engine.begin() as connection:
        item.add(connection, "mine")
        with pytest.raises(DBAPIError), connection.begin_nested():
            connection.execute(text("SELECT 1 / 0"))
        connection.execute(text("SET LOCAL search_path TO pg_catalog"))

    assert item.queued() == ["mine"]


@on_postgres
def test_an_event_that_the_driver_has_already_committed_does_not_move(item: Item) -> None:
    with item.engine.begin() as connection:
        item.add(connection, "mine")
        connection.connection.commit()
        item.overtake()
        item.update(connection, "mine")

    assert item.queued() == ["mine", "other"]


@contextmanager
def writer_that_only_inserts(admin: Engine, *more_privileges: str) -> Iterator[Engine]:
    name = unique("writer")
    is_postgres = admin.name == "postgresql"
    execute(
        admin,
        f"CREATE USER {name} {'PASSWORD' if is_postgres else 'IDENTIFIED BY'} 'x'",
        f"GRANT SELECT, UPDATE ON orders TO {name}",
        f"GRANT SELECT ON pillarbox_meta TO {name}",
        *(f"GRANT {privilege} ON pillarbox_event TO {name}" for privilege in more_privileges),
        *(f"GRANT SELECT, INSERT ON pillarbox_{table} TO {name}" for table in ("event", "ready", "parked")),
        *([f"GRANT USAGE ON SEQUENCE pillarbox_event_id_seq TO {name}"] if is_postgres else []),
    )
    try:
        yield create_engine(admin.url.set(username=name, password="x"), poolclass=NullPool)
    finally:
        execute(admin, *([f"DROP OWNED BY {name}"] if is_postgres else []), f"DROP USER {name}")


@on_servers
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_a_writer_that_may_not_move_events_works_while_nothing_overtakes_it(item: Item, isolation: str) -> None:
    unrelated = Item(item.engine)
    item.overtake()
    with writer_that_only_inserts(item.engine) as writer, writer.connect() as connection:
        connection.execution_options(isolation_level=isolation)
        item.add(connection, "mine")
        unrelated.overtake()
        item.update(connection, "mine")
        connection.commit()

    assert item.queued() == ["other", "mine"]


@on_drivers("mysql57-pymysql", "mariadb-pymysql", "mariadb102-pymysql")
def test_a_writer_that_may_not_move_events_does_not_wait_for_an_open_transaction(item: Item) -> None:
    """That one may be waiting for the writer's locks."""
    with writer_that_only_inserts(item.engine) as writer, writer.connect() as connection, item.engine.begin() as other:
        connection.execution_options(isolation_level="READ COMMITTED")
        connection.execute(text("SET SESSION innodb_lock_wait_timeout = 1"))
        item.add(connection, "mine")
        item.update(connection, "mine")
        item.add(other, "other")
        connection.commit()

    assert item.queued() == ["mine", "other"]


@on_drivers("mysql-pymysql", "mysql57-pymysql", "mariadb-pymysql")
@pytest.mark.parametrize("privileges", [(), ("DELETE",)], ids=["inserts", "also-deletes"])
def test_a_writer_that_may_not_move_events_of_two_keys_is_refused_only_if_one_was_overtaken(
    item: Item, privileges: tuple[str, ...]
) -> None:
    second, unrelated = Item(item.engine), Item(item.engine)

    def write(overtaken: Item) -> None:
        with writer.begin() as connection:
            second.add(connection, "mine")
            item.add(connection, "mine")
            overtaken.overtake()
            item.update(connection, "mine")

    with writer_that_only_inserts(item.engine, *privileges) as writer:
        write(unrelated)
        with pytest.raises(EventOvertakenError):
            write(item)

    assert (item.queued(), second.queued()) == (["mine", "other"], ["mine"])


@on_servers
def test_a_writer_that_may_not_move_an_overtaken_event_is_refused_until_it_gets_the_grant(item: Item) -> None:
    with writer_that_only_inserts(item.engine) as writer:
        with pytest.raises(EventOvertakenError, match="PB-037") as refusal, Session(writer) as session, session.begin():
            change_then_add(session, item)

        assert item.queued() == ["other"]
        with Session(item.engine) as session:
            assert session.get_one(Order, item.id).name == "other"

        grants = refusal.value.fix.partition("run: ")[2].replace("<user>", str(writer.url.username))
        execute(item.engine, *grants.rstrip(";").split(";"))
        with Session(writer) as session, session.begin():
            change_then_add(session, item)

    assert item.queued() == ["other", "other", "mine"]
