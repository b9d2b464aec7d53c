"""Consumers during database failures.

A run that does not commit counts as an attempt, unless an outage, a shutdown or another event was the cause. No event
is applied twice, and the consumer recovers without a restart.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, make_url, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, RetryPolicy
from pillarbox.core.consumer.transactions import borrowed_connection
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.core.inbox.sql.records import insert_record, start_records_with_lock_timeout
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import AccessDeniedError, DatabaseUnavailableError, InvalidConsumerError, TablesMissingError
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, crash_at, write_effect
from services.waiting import wait_until
from tests.support.brokers.memory import InMemory
from tests.support.brokers.memory_source import MemoryBroker
from tests.support.consumer.proxied_database import ProxiedDatabase, insert_effect_row
from tests.support.consumer.proxied_database import database_name as database_name
from tests.support.consumer.proxied_database import direct as direct
from tests.support.consumer.proxied_database import proxied as proxied
from tests.support.consumer.proxied_database import short_outage_backoff as short_outage_backoff
from tests.support.deadlines import FOREVER

pytestmark = pytest.mark.matrix("each_case")

QUICK_RETRY = RetryPolicy(base=0.01, cap=0.02, max_attempts=3)


def write_and_swallow(session: Session, event_id: str, note: str) -> None:
    with suppress(SQLAlchemyError):
        write_effect(session, event_id, note)


def end_connection(direct: Engine, session: Session) -> None:
    """Make the server end one session, as it does after an idle timeout. The database stays available."""
    is_mysql = direct.dialect.name == "mysql"
    session_id = session.scalar(text("SELECT CONNECTION_ID()" if is_mysql else "SELECT pg_backend_pid()"))
    with direct.connect() as admin:
        admin.execute(text(f"KILL {session_id}" if is_mysql else f"SELECT pg_terminate_backend({session_id}, 30000)"))


def test_outage_between_events_does_not_count_as_an_attempt(proxied: ProxiedDatabase) -> None:
    consumer = proxied.consumer(retry=RetryPolicy(max_attempts=1))
    proxied.harness.send(proxied.harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 1, WAIT)
        proxied.proxy.refuse()
        proxied.harness.send(proxied.harness.message(2), proxied.harness.message(3))
        running.wait_until(lambda: consumer.stats.database_unavailable > 1, WAIT)
        proxied.proxy.heal()
        proxied.harness.wait_until_finished(running, consumer, 3)
    assert proxied.harness.notes() == ["1", "2", "3"]
    assert (consumer.stats.retried, consumer.stats.dead) == (0, 0)


@pytest.mark.parametrize("atomic", [True, False], ids=["in a transaction", "without a transaction"])
def test_outage_during_a_handler_does_not_count_as_an_attempt(
    proxied: ProxiedDatabase, atomic: bool, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = proxied.harness.consumer(database=proxied.engine, retry=RetryPolicy(max_attempts=1))
    attempts, has_tried_to_write = list[int](), threading.Event()

    def handle(event: Received[Thing], session: Session) -> None:
        attempts.append(1)
        if len(attempts) == 1:
            proxied.proxy.refuse()
        try:
            write_effect(session, event.id, "ann@example.org")
        finally:
            has_tried_to_write.set()  # Other threads can report the outage before the handler has reached it.

    def handle_with_own_session(event: Received[Thing]) -> None:
        with Session(proxied.engine) as session, session.begin():
            handle(event, session)

    consumer.on("thing.happened")(handle if atomic else handle_with_own_session)
    proxied.harness.send(proxied.harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: has_tried_to_write.is_set() and consumer.health().errors, WAIT)
        assert "ann@example.org" not in str(consumer.health()), "health checks must not quote a handler's values"
        running.wait_until(lambda: consumer.health().cause == "database-unavailable", WAIT)
        proxied.proxy.heal()
        proxied.harness.wait_until_finished(running, consumer, 1)
    assert (len(attempts), len(proxied.harness.effects())) == (2, 1)
    assert "without using an attempt" in caplog.text
    assert "failed (attempt" not in caplog.text
    assert (consumer.stats.retried, consumer.stats.dead) == (0, 0)


@pytest.mark.parametrize("atomic", [True, False], ids=["in a transaction", "without a transaction"])
def test_interruption_by_a_shutdown_does_not_count_as_an_attempt(direct: Engine, atomic: bool) -> None:
    harness, entered = ConsumerHarness(InMemory(), direct), threading.Event()
    stopping = harness.consumer(shutdown_timeout=0.1, lease=FOREVER, retry=RetryPolicy(max_attempts=1))

    @stopping.on("thing.happened", atomic=atomic)
    def hang(event: Received[Thing]) -> None:
        entered.set()
        wait_until(lambda: False, FOREVER)

    harness.send(harness.message())
    with pytest.raises(TimeoutError, match="still running"), stopping.start():
        assert entered.wait(WAIT)
    assert [row.attempts for row in harness.parked(stopping)] == ([] if atomic else [0])
    with harness.recording_consumer(stopping.name).start() as running:
        running.wait_until(lambda: running.stats.applied == 1, WAIT)


@pytest.mark.parametrize(("mysql", "postgres"), [(1290, "25006"), (1114, "53100")], ids=["read-only", "full"])
def test_server_that_rejects_writes_during_a_handler_does_not_count_as_an_attempt(
    proxied: ProxiedDatabase, mysql: int, postgres: str
) -> None:
    """The server accepts the inbox record and rejects the handler's next statement."""
    consumer = proxied.harness.consumer(database=proxied.engine, retry=RetryPolicy(max_attempts=1))
    failing_statements = {
        "mysql": f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {mysql}",
        "postgresql": f"DO $$ BEGIN RAISE 'refused' USING ERRCODE = '{postgres}'; END $$",
    }
    attempts = list[int]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        attempts.append(1)
        if len(attempts) == 1:
            session.connection().exec_driver_sql(failing_statements[proxied.engine.dialect.name])
        write_effect(session, event.id)

    proxied.harness.send(proxied.harness.message())
    with consumer.start() as running:
        proxied.harness.wait_until_finished(running, consumer, 1)
    assert (len(attempts), len(proxied.harness.effects()), consumer.stats.dead) == (2, 1, 0)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("write", [write_effect, write_and_swallow])
@pytest.mark.parametrize("batch", [1, 3])
def test_connection_that_ends_before_the_commit_counts_as_an_attempt_of_only_that_event(
    direct: Engine, write: Callable[[Session, str, str], None], batch: int
) -> None:
    """For example, a handler that is idle for too long loses its connection every time. It must not repeat forever."""
    harness, attempts = ConsumerHarness(InMemory(), direct), list[tuple[int, int]]()
    consumer = harness.consumer(batch=batch)

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        attempts.append((event.payload.n, event.attempt))
        if event.payload.n == 1:
            end_connection(direct, session)
        write(session, event.id, str(event.payload.n))

    harness.send(*[harness.message(n, key=f"k{n}") for n in range(3)])
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 3)
    assert sorted(harness.notes()) == ["0", "2"]
    assert [dead.attempts for dead in harness.dead_letters(consumer)] == [3]
    # A failed batch does not show which event was the cause, so that run is not counted.
    assert [attempt for n, attempt in attempts if n == 1] == ([1, 2, 3] if batch == 1 else [1, 1, 2, 3])
    assert {attempt for n, attempt in attempts if n != 1} == {1}


@pytest.mark.parametrize("write", [write_effect, write_and_swallow])
def test_postgresql_connection_stuck_in_a_statement_is_replaced(
    postgres_url: str, write: Callable[[Session, str, str], None]
) -> None:
    """If a connection breaks while psycopg sends a statement, libpq can go on reporting it as busy, not as closed."""
    engine = consumer_engine(postgres_url)
    install(engine, ["inbox"])
    harness = ConsumerHarness(InMemory(), engine)
    consumer, attempts = harness.consumer(retry=RetryPolicy(base=0.01, max_attempts=2)), list[int]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        attempts.append(1)
        if len(attempts) == 1:
            session.connection().connection.driver_connection.pgconn.send_query(b"SELECT 1")
        write(session, event.id, "written")

    harness.send(harness.message())
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
    assert (harness.notes(), consumer.stats.dead) == (["written"], 0)
    engine.dispose()


@pytest.mark.parametrize("statement", ["ROLLBACK", "SELECT nothing FROM no_such_table"])
def test_transaction_rolled_back_by_the_server_is_never_counted_as_applied(
    proxied: ProxiedDatabase, statement: str
) -> None:
    """The rollback must be detected even if the handler bypasses SQLAlchemy.

    MySQL rolls back on a deadlock and continues in a new transaction. PostgreSQL aborts on any error.
    """
    consumer, attempts = proxied.harness.consumer(), list[int]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, "first")
        attempts.append(1)
        if len(attempts) == 1:
            with suppress(Exception):
                session.connection().connection.cursor().execute(statement)
            if statement == "ROLLBACK":
                with suppress(SQLAlchemyError):
                    session.execute(text("SELECT nothing FROM no_such_table"))
        write_effect(session, event.id, "second")

    proxied.harness.send(proxied.harness.message())
    with consumer.start() as running:
        proxied.harness.wait_until_finished(running, consumer, 1)
    assert proxied.harness.notes() == ["first", "second"]
    assert proxied.harness.inbox_count(consumer) == consumer.stats.applied == 1


def test_commit_with_a_lost_reply_is_detected_through_the_inbox_record(proxied: ProxiedDatabase) -> None:
    consumer = proxied.consumer(retry=RetryPolicy(max_attempts=1))
    proxied.harness.send(proxied.harness.message())

    def drop_commit_reply() -> bool:
        proxied.proxy.drop_responses()
        threading.Timer(0.3, proxied.proxy.heal).start()
        return False

    with crash_at("consumer.after-handler", when=drop_commit_reply), consumer.start() as running:
        proxied.harness.wait_until_finished(running, consumer, 1)
    assert (consumer.stats.applied, consumer.stats.duplicates, consumer.stats.dead) == (0, 1, 0)
    assert len(proxied.harness.effects()) == 1


def test_a_stop_during_an_outage_is_prompt_and_acknowledges_nothing(proxied: ProxiedDatabase) -> None:
    consumer = proxied.consumer()
    with consumer.start() as running:
        proxied.proxy.refuse()
        proxied.harness.send(proxied.harness.message())
        running.wait_until(lambda: consumer.stats.database_unavailable > 0, WAIT)
    assert consumer.stats.acknowledged == 0
    assert proxied.harness.under_test.unacknowledged(proxied.harness.source, consumer.name) == 1


def test_two_copies_of_one_event_never_run_their_handlers_at_the_same_time(proxied: ProxiedDatabase) -> None:
    """The inbox record is inserted before the handler runs, so the duplicate waits for it and is then skipped."""
    first, second = (proxied.harness.consumer("same") for _ in range(2))
    mails, entered, both_entered = list[str](), threading.Event(), threading.Barrier(2)

    def mail(event: Received[Thing], session: Session) -> None:
        entered.set()
        mails.append(event.id)
        with pytest.raises(threading.BrokenBarrierError):
            both_entered.wait(0.5)  # times out, because the duplicate's handler does not start
        write_effect(session, event.id)

    for consumer in (first, second):
        consumer.on("thing.happened")(mail)
    message = proxied.harness.message()
    with first.start() as running, second.start():
        proxied.harness.send(message, message)
        running.wait_until(lambda: first.stats.acknowledged + second.stats.acknowledged == 2, WAIT)
        running.wait_until(lambda: not proxied.harness.parked(first), WAIT)
    assert mails == proxied.harness.effects() == [message.event_id]
    assert first.stats.applied + second.stats.applied == 1


def test_a_duplicate_leaves_the_connection_usable(proxied: ProxiedDatabase) -> None:
    """On PostgreSQL, a unique violation would abort the transaction and fail its later statements."""
    consumer = proxied.consumer(retry=RetryPolicy(max_attempts=1))
    message = proxied.harness.message(1)
    proxied.harness.send(message, message, proxied.harness.message(2))
    with consumer.start() as running:
        proxied.harness.wait_until_finished(running, consumer, 3)
    assert proxied.harness.notes() == ["1", "2"]
    assert (consumer.stats.database_unavailable, consumer.stats.dead) == (0, 0)


@pytest.mark.matrix("each_case_and_database")
def test_deadlock_is_retried_without_counting_an_attempt(proxied: ProxiedDatabase) -> None:
    """The server rolls back the deadlock victim, and its next attempt succeeds."""
    harness = proxied.harness
    with harness.database.begin() as connection:
        insert_effect_row(connection, "row-a")
        insert_effect_row(connection, "row-b")
    consumers, barrier = [harness.consumer("a"), harness.consumer("b")], threading.Barrier(2)
    first_try, runs = {"a": True, "b": True}, list[str]()

    def update_both(name: str, order: tuple[str, str]) -> Any:
        def handle(event: Received[Thing], session: Session) -> None:
            runs.append(name)
            session.connection().exec_driver_sql(
                f"UPDATE conformance_effect SET note = '{name}' WHERE event_id = '{order[0]}'"
            )
            if first_try[name]:
                first_try[name] = False
                barrier.wait(10)
            session.connection().exec_driver_sql(
                f"UPDATE conformance_effect SET note = '{name}' WHERE event_id = '{order[1]}'"
            )

        return handle

    consumers[0].on("thing.happened")(update_both("a", ("row-a", "row-b")))
    consumers[1].on("thing.happened")(update_both("b", ("row-b", "row-a")))
    with consumers[0].start() as running, consumers[1].start():
        harness.send(harness.message())
        running.wait_until(lambda: sum(consumer.stats.applied for consumer in consumers) >= 2, 20)
    assert len(runs) > 2
    assert sum(consumer.stats.retried + consumer.stats.dead for consumer in consumers) == 0


# Startup and transaction control


def make_consumer(database: Engine | str) -> Consumer:
    broker = MemoryBroker()
    broker.declare("things")
    consumer = Consumer("x", database=database, broker=broker.resolved, sources=["things"])
    consumer.on("thing.happened")(_ignore)
    return consumer


def test_missing_inbox_table_is_reported_with_the_command_that_creates_it(database_url: str) -> None:
    with pytest.raises(TablesMissingError, match=r"PB-006.*init --part inbox"):
        make_consumer(database_url).start()


def test_unavailable_database_is_reported_at_startup(direct: Engine) -> None:
    with pytest.raises(DatabaseUnavailableError, match="PB-004"):
        make_consumer(direct.url.set(port=1).render_as_string(hide_password=False)).start()


def test_wrong_password_is_reported_without_revealing_it(mysql_url: str) -> None:
    with pytest.raises(AccessDeniedError, match="PB-008") as caught:
        make_consumer(make_url(mysql_url).set(password="s3cr3t-wrong").render_as_string(hide_password=False)).start()
    assert "s3cr3t" not in str(caught.value)


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    "statement", ["COMMIT", "CREATE TABLE conformance_effect (id INTEGER)", "the driver's rollback"]
)
def test_handler_that_ends_the_transaction_does_not_affect_the_rest_of_its_batch(
    direct: Engine, statement: str
) -> None:
    """DDL commits implicitly on MySQL, even when it fails."""
    harness = ConsumerHarness(InMemory(), direct)
    consumer = harness.consumer(batch=3, retry=QUICK_RETRY)

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, str(event.payload.n))
        if event.payload.n == 1 and "driver" in statement:
            session.connection().connection.rollback()
        elif event.payload.n == 1:
            session.execute(text(statement))

    harness.send(*[harness.message(n, key=f"k{n}") for n in range(3)])
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 3)
    assert (sorted(harness.notes()), harness.inbox_count(consumer), len(harness.dead_letters(consumer))) == (
        ["0", "2"],
        2,
        1,
    )


def test_autocommit_engine_is_used_transactionally_or_rejected(direct: Engine, sqlite_url: str) -> None:
    engine = create_engine(direct.url, isolation_level="AUTOCOMMIT")
    harness = ConsumerHarness(InMemory(), engine)
    consumer = harness.consumer()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id)
        raise ValueError("the effect must be rolled back")

    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead == 1, WAIT)
    assert harness.effects() == []
    engine.dispose()
    sqlite = create_engine(sqlite_url, isolation_level="AUTOCOMMIT")
    install(consumer_engine(sqlite_url), ["inbox"])
    with pytest.raises(InvalidConsumerError, match="AUTOCOMMIT"):
        make_consumer(sqlite).run()
    sqlite.dispose()


def _ignore(event: Received[Thing]) -> None: ...


@pytest.mark.matrix("once")
@pytest.mark.parametrize("batch", [1, 8])
def test_event_locked_by_a_frozen_process_delays_only_its_key(
    proxied: ProxiedDatabase, direct: Engine, batch: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The frozen transaction locks an inbox record. The healthy consumer's only worker must not wait for it."""
    if batch > 1 and direct.dialect.name == "mysql":
        pytest.skip("on MySQL, a batch waits until innodb_lock_wait_timeout expires")
    consumer = proxied.harness.recording_consumer(workers=1, batch=batch, retry=RetryPolicy(max_attempts=1))
    messages = [proxied.harness.message(n, key=str(n)) for n in range(1, 9)]
    messages.append(proxied.harness.message(9, key="3"))
    with direct.connect() as frozen:
        insert_record(frozen, consumer.name, messages[2].event_id)
        proxied.harness.send(*messages)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 9, WAIT)
            assert "Its inbox record is locked by" in caplog.text
            assert sorted(proxied.harness.notes()) == [*"1245678"]
            frozen.rollback()
            proxied.harness.wait_until_finished(running, consumer, 9)
    assert proxied.harness.notes()[7:] == ["3", "9"]
    assert (consumer.stats.applied, consumer.stats.dead, consumer.stats.retried) == (9, 0, 0)


def test_the_server_ends_the_transaction_of_a_frozen_consumer(direct: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same timeout must not cause an error on a connection that was idle outside a transaction."""
    monkeypatch.setattr(borrowed_connection, "IDLE_TIMEOUT_SECONDS", 2.0)
    harness = ConsumerHarness(InMemory(), direct)
    consumer, message = harness.recording_consumer(), harness.message()
    frozen, idle = InboxConnection(direct), InboxConnection(direct)
    assert OwnStatements(idle).write(lambda connection: insert_record(connection, consumer.name, "before"))
    start_records_with_lock_timeout(frozen.begin(), consumer.name, [message.event_id], frozen.idle_timeout)
    harness.send(message)
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 1, WAIT)
    assert OwnStatements(idle).write(lambda connection: insert_record(connection, consumer.name, "after"))
    frozen.close()
    idle.close()
