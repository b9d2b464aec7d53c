"""Handlers keep the application's stricter isolation level, and a conflict never costs an event."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from pillarbox import Consumer, Received, RetryPolicy, separate_transaction
from pillarbox.core.consumer.parking import failure_handling
from pillarbox.core.consumer.parking.failure_handling import QUICK_CONFLICT_RETRIES
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.core.inbox.sql.records import insert_record
from pillarbox.support.config import retry
from pillarbox_lab.conformance.consumer_harness import WAIT, Thing, write_effect
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

pytestmark = pytest.mark.services


def on_drivers(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("driver", names, indirect=True)


on_servers = on_drivers(*(name for name in any_driver.DRIVERS if "sqlite" not in name))
on_main_servers = on_drivers("postgres+psycopg", "postgres+asyncpg", "mysql+pymysql", "mysql+asyncmy")
on_mariadb = on_drivers("mariadb+pymysql")
on_postgres = on_drivers("postgres+psycopg", "postgres+asyncpg")

DROP_AT_ONCE: dict[str, Any] = {"on_error": {Exception: "drop"}, "retry": RetryPolicy(max_attempts=1)}
"""With this policy, an event is lost if a conflict counts as its failure."""

RAISE_CONFLICT = {
    "postgresql": "DO $$ BEGIN RAISE serialization_failure; END $$",
    "mysql": "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
}


def at_level(service: Service, level: str) -> Service:
    create = create_async_engine if isinstance(service.engine, AsyncEngine) else create_engine
    return Service(service.harness, create(service.engine.url, poolclass=NullPool, isolation_level=level))


def with_snapshot_isolation(service: Service, value: str, **engine_options: Any) -> Service:
    engine = create_engine(service.engine.url, poolclass=NullPool, **engine_options)
    sql = f"SET innodb_snapshot_isolation = {value}"
    event.listen(engine, "connect", lambda connection, _record: connection.cursor().execute(sql))
    return Service(service.harness, engine)


def read_level(session: Session) -> str:
    return session.connection().get_isolation_level()


def find_handler_level(service: Service) -> str:
    levels: list[str] = []
    service.consume(service.consumer(lambda session, _: levels.append(read_level(session))))
    return levels[0]


@contextmanager
def server_default(database: Engine, level: str) -> Iterator[None]:
    alter = f'ALTER DATABASE "{database.url.database}"'
    with database.begin() as connection:
        connection.exec_driver_sql(f"{alter} SET default_transaction_isolation = '{level}'")
    try:
        yield
    finally:
        with database.begin() as connection:
            connection.exec_driver_sql(f"{alter} RESET default_transaction_isolation")


@pytest.fixture
def account(database: Engine) -> Iterator[Callable[[], list[int]]]:
    """Create two accounts, and provide a function that reads their balances."""

    def read_balances() -> list[int]:
        with database.connect() as connection:
            return list(connection.scalars(text("SELECT balance FROM account ORDER BY id")))

    with database.begin() as connection:
        connection.execute(text("CREATE TABLE account (id int PRIMARY KEY, balance int)"))
        connection.execute(text("INSERT INTO account VALUES (0, 0), (1, 0)"))
    yield read_balances
    with database.begin() as connection:
        connection.execute(text("DROP TABLE account"))


def wait_for_others(session: Session, barrier: threading.Barrier) -> None:
    if session.get_bind().dialect.is_async:  # Do not block the event loop of the other handlers.
        await_only(asyncio.to_thread(barrier.wait, WAIT))
    else:
        barrier.wait(WAIT)


def create_deposit() -> Callable[[Session, Received[Thing]], None]:
    """Return a function that reads a balance and writes it back. Its first two calls read the same value."""
    both_have_read, first_calls = threading.Barrier(2), iter([True, True])

    def deposit(session: Session, received: Received[Thing]) -> None:
        balance = session.scalar(text("SELECT balance FROM account WHERE id = 0"))
        if next(first_calls, False):
            wait_for_others(session, both_have_read)
        session.execute(text("UPDATE account SET balance = :new WHERE id = 0"), {"new": balance + 1})
        write_effect(session, received.id, str(received.payload.n))

    return deposit


def assert_no_failures(consumer: Consumer) -> None:
    assert (consumer.stats.dropped, consumer.stats.dead, consumer.stats.retried) == (0, 0, 0)


# Choosing the level


@pytest.mark.matrix("once")
@on_main_servers
@pytest.mark.parametrize("level", ["READ UNCOMMITTED", "REPEATABLE READ"])
def test_level_that_allows_lost_updates_becomes_read_committed(service: Service, database: Engine, level: str) -> None:
    if level == "READ UNCOMMITTED" and service.engine.driver == "asyncpg":
        level = "READ COMMITTED"  # SQLAlchemy has no lower level for this driver.
    is_kept = (database.name, level) == ("postgresql", "REPEATABLE READ")
    assert find_handler_level(at_level(service, level)) == (level if is_kept else "READ COMMITTED")


@on_mariadb
def test_mariadb_without_snapshot_isolation_uses_read_committed(service: Service) -> None:
    assert find_handler_level(with_snapshot_isolation(service, "OFF")) == "READ COMMITTED"


@on_mariadb
def test_mariadb_with_snapshot_isolation_repeats_no_handler_if_the_engine_chooses_read_committed(
    service: Service, account: Callable[[], list[int]]
) -> None:
    both_have_read, calls = threading.Barrier(2), list[int]()

    def deposit(session: Session, received: Received[Thing]) -> None:
        calls.append(received.payload.n)
        session.execute(text("SELECT balance FROM account WHERE id = 1"))
        if len(calls) <= 2:
            wait_for_others(session, both_have_read)
        balance = session.scalar(text("SELECT balance FROM account WHERE id = 0 FOR UPDATE"))
        session.execute(text("UPDATE account SET balance = :new WHERE id = 0"), {"new": balance + 1})

    service = with_snapshot_isolation(service, "ON", isolation_level="READ COMMITTED")
    service.consume(service.consumer(deposit, workers=2), 2)
    assert (sorted(calls), account()[0]) == ([0, 1], 2)


@on_mariadb
def test_mariadb_with_snapshot_isolation_loses_no_update_and_skips_a_locked_record(
    service: Service, database: Engine, account: Callable[[], list[int]]
) -> None:
    harness = service.harness
    consumer = with_snapshot_isolation(service, "ON").consumer(create_deposit(), workers=2, **DROP_AT_ONCE)
    locked, *others = harness.message(0), harness.message(1), harness.message(2, key="a"), harness.message(3, key="b")
    with database.connect() as frozen, consumer.start() as running:
        insert_record(frozen, consumer.name, locked.event_id)
        harness.send(locked, *others)
        running.wait_until(lambda: consumer.stats.acknowledged == 4, WAIT)
        frozen.rollback()
        harness.wait_until_finished(running, consumer, 4)
    assert (account()[0], harness.notes()[2:]) == (4, ["0", "1"])
    assert_no_failures(consumer)


@on_main_servers
def test_handlers_use_the_level_in_the_engines_execution_options(service: Service) -> None:
    strict = Service(service.harness, service.engine.execution_options(isolation_level="SERIALIZABLE"))
    assert find_handler_level(strict) == "SERIALIZABLE"


@on_postgres
def test_handlers_use_the_servers_default_level(service: Service, database: Engine) -> None:
    with server_default(database, "SERIALIZABLE"):
        assert find_handler_level(service) == "SERIALIZABLE"


@on_main_servers
@pytest.mark.skipif(not hasattr(Session, "execution_options"), reason="needs SQLAlchemy 2.1")
def test_consumers_that_share_connections_each_use_the_level_of_their_sessionmaker(service: Service) -> None:
    strict = Service(service.harness, service.engine)
    strict.sessions.configure(execution_options={"isolation_level": "SERIALIZABLE", "tenant": "acme"})
    seen = set[tuple[str, str, object]]()

    def record(name: str) -> Callable[[Session, Any], None]:
        return lambda session, _: seen.add((name, read_level(session), session.execution_options.get("tenant")))

    first, second = strict.consumer(record("strict"), workers=1), service.consumer(record("default"), workers=1)
    with first.start() as running, second.start():
        for count in range(1, 4):
            service.harness.send(service.harness.message())
            running.wait_until(lambda n=count: first.stats.applied == second.stats.applied == n, WAIT)  # type: ignore[misc]
    assert seen == {("strict", "SERIALIZABLE", "acme"), ("default", "READ COMMITTED", None)}


@on_drivers("postgres+psycopg", "mysql+pymysql")
def test_own_transactions_stay_at_read_committed(service: Service) -> None:
    engine = at_level(service, "SERIALIZABLE").engine
    assert isinstance(engine, Engine)
    with closing(InboxConnection(engine)) as inbox:
        for run in (OwnStatements(inbox).read, OwnStatements(inbox).write):
            assert run(Connection.get_isolation_level) == "READ COMMITTED"
            assert inbox.begin(inbox.choose_level()).get_isolation_level() == "SERIALIZABLE"
            inbox.end()
            assert run(Connection.get_isolation_level) == "READ COMMITTED"


@on_drivers("postgres+psycopg")
def test_own_single_statement_does_not_use_the_servers_default_level(service: Service, database: Engine) -> None:
    assert isinstance(service.engine, Engine)
    with server_default(database, "SERIALIZABLE"), closing(InboxConnection(service.engine)) as inbox:
        assert OwnStatements(inbox).write_in_one_round_trip(Connection.get_isolation_level) == "READ COMMITTED"


# Conflicts


@on_servers
@pytest.mark.parametrize("batched", [False, True], ids=["single", "batch"])
def test_concurrent_deposits_add_up_and_keep_their_order(
    service: Service, account: Callable[[], list[int]], batched: bool
) -> None:
    harness, count = service.harness, 12
    options = {"batch": 3} if batched else {}
    consumer = at_level(service, "SERIALIZABLE").consumer(
        create_deposit(), batched=batched, workers=2, **options, **DROP_AT_ONCE
    )
    harness.send(*[harness.message(n, key=f"k{n // 6}") for n in range(count)])
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, count)
    assert account()[0] == count
    assert sorted(map(int, harness.notes()), key=lambda n: n // 6) == list(range(count))
    assert_no_failures(consumer)


@on_main_servers
@pytest.mark.parametrize("reaction", ["ignores it", "raises another error", "rolls back", "leaves begin()"])
def test_conflict_that_the_handler_catches_is_retried(
    service: Service, account: Callable[[], list[int]], reaction: str
) -> None:
    deposit = create_deposit()

    def work(session: Session, received: Received[Thing]) -> None:
        with suppress(DBAPIError), session.begin() if reaction == "leaves begin()" else nullcontext():
            return deposit(session, received)
        if reaction == "raises another error":
            raise ValueError("This error has no link to the conflict.")
        if reaction == "rolls back":
            session.rollback()
        return None

    consumer = service.consume(at_level(service, "SERIALIZABLE").consumer(work, workers=2, **DROP_AT_ONCE), 2)
    assert (account()[0], sorted(service.harness.notes())) == (2, ["0", "1"])
    assert_no_failures(consumer)


@on_drivers("postgres+psycopg", "postgres+asyncpg", "mysql+pymysql")
@pytest.mark.parametrize("reaction", ["returns", "continues"])
def test_conflict_that_the_handler_catches_on_the_drivers_cursor_is_not_dropped(
    service: Service, database: Engine, reaction: str
) -> None:
    def work(session: Session, received: Received[Thing]) -> None:
        write_effect(session, received.id, str(received.attempt))
        if received.attempt == 1:
            # MySQL cannot be told to raise a real deadlock, whose only other effect is this rollback.
            sql = "ROLLBACK" if database.name == "mysql" else RAISE_CONFLICT[database.name]
            with suppress(Exception):
                session.connection().connection.cursor().execute(sql)
            if reaction == "continues":
                write_effect(session, received.id, "after the conflict")

    consumer = service.consume(service.consumer(work, on_error={Exception: "drop"}))
    assert (consumer.stats.dropped, service.harness.notes()) == (0, ["2"])


@on_postgres
def test_conflict_at_the_commit_is_retried(
    service: Service, database: Engine, account: Callable[[], list[int]]
) -> None:
    """A request and the handler each read both accounts, and change one. The request commits first."""
    strict, read_total = at_level(service, "SERIALIZABLE"), text("SELECT sum(balance) FROM account")
    request, attempts = database.connect().execution_options(isolation_level="SERIALIZABLE"), list[int]()
    set_balance = text("UPDATE account SET balance = :total + 1 WHERE id = :id")

    def work(session: Session, received: Received[Thing]) -> None:
        attempts.append(received.attempt)
        total = session.scalar(read_total)
        if len(attempts) == 1:
            with separate_transaction():
                request.execute(set_balance, {"id": 0, "total": request.scalar(read_total)})
        session.execute(set_balance, {"id": 1, "total": total})

    @event.listens_for(getattr(strict.engine, "sync_engine", strict.engine), "commit")
    def commit_request(connection: Connection) -> None:
        if request.in_transaction() and connection.get_isolation_level() == "SERIALIZABLE":
            request.commit()

    with request:
        consumer = strict.consume(strict.consumer(work, **DROP_AT_ONCE))
    assert (attempts, account()) == ([1, 1], [1, 2])
    assert_no_failures(consumer)


@on_postgres
def test_record_that_is_committed_after_the_snapshot_is_a_duplicate(service: Service, database: Engine) -> None:
    strict, harness = at_level(service, "REPEATABLE READ"), service.harness
    consumer = strict.consumer(lambda session, received: write_effect(session, received.id), **DROP_AT_ONCE)
    message = harness.message()

    @event.listens_for(getattr(strict.engine, "sync_engine", strict.engine), "begin")
    def record_in_another_process(connection: Connection) -> None:
        cursor = connection.connection.cursor()
        cursor.execute("SELECT current_setting('transaction_isolation')")  # This takes the snapshot.
        if cursor.fetchall()[0][0] == "repeatable read" and consumer.stats.received:
            with database.begin() as other:
                insert_record(other, consumer.name, message.event_id)

    with consumer.start() as running:
        harness.send(message)
        harness.wait_until_finished(running, consumer, 1)
    assert (harness.effects(), consumer.stats.duplicates, consumer.stats.database_unavailable) == ([], 1, 0)


@on_main_servers
def test_event_that_keeps_conflicting_is_parked_without_an_attempt_and_holds_its_key(
    service: Service, database: Engine
) -> None:
    harness, conflict_is_over, attempts = service.harness, threading.Event(), list[int]()

    def work(session: Session, received: Received[Thing]) -> None:
        attempts.append(received.attempt)
        if received.payload.n == 0 and not conflict_is_over.is_set():
            session.connection().exec_driver_sql(RAISE_CONFLICT[database.name])
        write_effect(session, received.id, str(received.payload.n))

    consumer = at_level(service, "SERIALIZABLE").consumer(work, **DROP_AT_ONCE)
    harness.send(harness.message(0))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)
        harness.send(harness.message(1), harness.message(2, key="another"))
        running.wait_until(lambda: consumer.stats.acknowledged == 3, WAIT)
        parked = harness.parked(consumer)
        conflict_is_over.set()
        harness.wait_until_finished(running, consumer, 3)
    assert [(row.state, row.attempts) for row in parked] == [("RETRY", 0), ("HELD", 0)]
    assert "keeps conflicting" in parked[0].error
    assert (harness.notes(), set(attempts)) == (["2", "0", "1"], {1})
    assert len(attempts) > QUICK_CONFLICT_RETRIES + 3
    assert_no_failures(consumer)


@on_drivers("postgres+psycopg", "mysql+pymysql")
@pytest.mark.matrix("each_case_and_database")
def test_conflict_without_a_transaction_uses_an_attempt_and_is_not_dropped(service: Service, database: Engine) -> None:
    consumer, attempts = service.harness.consumer(on_error={Exception: "drop"}), list[int]()

    @consumer.on("thing.happened")
    def handle(received: Received[Thing]) -> None:
        attempts.append(received.attempt)
        if len(attempts) <= 3:
            with database.begin() as connection:
                connection.exec_driver_sql(RAISE_CONFLICT[database.name])

    service.consume(consumer)
    assert (attempts, consumer.stats.dead, consumer.stats.dropped) == ([1, 2, 3], 1, 0)


def move_back(database: Engine, consumer: Consumer, column: str, minutes: int) -> bool:
    """Make a time of the consumer's parked event earlier. Return False if that time is not set."""
    sql = (
        f"UPDATE pillarbox_inbox_parked SET {column} = {column} - INTERVAL '{minutes}' MINUTE"
        f" WHERE consumer = :name AND {column} IS NOT NULL"
    )
    with database.connect().execution_options(isolation_level="READ COMMITTED") as connection, connection.begin():
        return connection.execute(text(sql), {"name": consumer.name}).rowcount > 0


@pytest.mark.matrix("once")
@on_drivers("postgres+psycopg", "mysql+pymysql")
def test_conflicts_use_attempts_after_15_minutes_of_conflicts_until_the_event_is_replayed(
    service: Service, database: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry, "OUTAGE_RETRY", RetryPolicy(base=0.01, cap=0.01))
    monkeypatch.setattr(failure_handling, "QUICK_CONFLICT_RETRIES", 0)
    harness, attempts = service.harness, list[int]()

    def work(session: Session, received: Received[Thing]) -> None:
        attempts.append(received.attempt)
        session.connection().exec_driver_sql(RAISE_CONFLICT[database.name])

    def assert_retries_use_no_attempt() -> None:
        attempts.clear()
        running.wait_until(lambda: len(attempts) >= 3, WAIT)
        assert set(attempts) == {1}

    consumer = service.consumer(work, on_error={Exception: "drop"})
    harness.send(message := harness.message(0))
    with consumer.start() as running:
        running.wait_until(lambda: move_back(database, consumer, "parked_at", 60), WAIT)  # As behind a dead letter.
        running.wait_until(lambda: move_back(database, consumer, "conflicting_since", 13), WAIT)
        assert_retries_use_no_attempt()

        move_back(database, consumer, "conflicting_since", 2)
        running.wait_until(lambda: consumer.stats.dead == 1, WAIT)
        assert attempts[-3:] == [1, 2, 3]

        harness.act(consumer, "replay", message.event_id)
        assert_retries_use_no_attempt()
    assert consumer.stats.dropped == 0


@on_drivers("postgres+psycopg", "mysql+pymysql")
@pytest.mark.matrix("each_case_and_database")
def test_conflict_does_not_excuse_the_next_failure_on_its_connection(service: Service, database: Engine) -> None:
    first_call = iter([True])

    def work(session: Session, received: Received[Thing]) -> None:
        if received.payload.n == 0 and next(first_call, False):
            session.connection().exec_driver_sql(RAISE_CONFLICT[database.name])
        write_effect(session, received.id, str(1 / received.payload.n))

    harness = service.harness
    consumer = at_level(service, "SERIALIZABLE").consumer(work, on_error={ZeroDivisionError: "dead_letter"})
    with consumer.start() as running:
        for n in range(2):
            harness.send(harness.message(n))
            harness.wait_until_finished(running, consumer, n + 1)
    assert ([row.state for row in harness.parked(consumer)], harness.notes()) == (["DEAD", "HELD"], [])
