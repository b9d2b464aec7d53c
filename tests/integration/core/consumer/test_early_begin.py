"""In a backlog, the round trip of an event's commit also begins the transaction of the worker's next event."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Outbox, Received, after_commit, install
from pillarbox.core.consumer.transactions import connection_pool
from pillarbox.core.consumer.transactions.connection_pool import Borrower, ConnectionPool
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.core.inbox.sql.records import (
    finish_records_by_commit,
    insert_record,
    start_records_with_lock_timeout,
)
from pillarbox.db.connections import round_trips
from pillarbox.db.connections.round_trips import PREPARE_AFTER
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.memory import InMemory
from tests.support.consumer.any_driver import Service
from tests.support.consumer.shared_database import shared_database

pytestmark = pytest.mark.services

MANY = 3 * PREPARE_AFTER
CURRENT = 2 * PREPARE_AFTER  # By this event, each commit begins the next transaction.
NEXT = CURRENT + 1


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


@pytest.fixture(params=[create_engine, create_async_engine])
def service(request: pytest.FixtureRequest, database: Engine) -> Service:
    return Service(ConsumerHarness(InMemory(), database), request.param(database.url, poolclass=NullPool))


@pytest.fixture(autouse=True)
def begin_early_on_a_slow_machine_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(round_trips, "MAX_BUSY_SECONDS", 600)


@pytest.fixture
def messages(service: Service) -> list[Message]:
    return [service.harness.message(n, key=f"k{n}") for n in range(MANY)]


def write(session: Session, received: Received[Thing]) -> None:
    write_effect(session, received.id)


def list_ids(messages: Sequence[Message], without: int | None = None) -> list[str]:
    return sorted(message.event_id for index, message in enumerate(messages) if index != without)


def count_open_transactions(database: Engine) -> int:
    """Count the transactions that have written an inbox record."""
    sql = """
        SELECT count(*) FROM pg_locks
        WHERE relation = 'pillarbox_inbox_event'::regclass AND mode = 'RowExclusiveLock'
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    """
    with database.connect() as connection:
        return int(connection.scalar(text(sql)))


def count_unfinished_records(database: Engine, consumer: Consumer) -> int:
    sql = text("SELECT count(*) FROM pillarbox_inbox_event WHERE consumer = :name AND applied_at IS NULL")
    with database.connect() as connection:
        return int(connection.scalar(sql, {"name": consumer.name}))


def run(service: Service, consumer: Consumer, messages: Sequence[Message]) -> None:
    database = service.harness.database
    service.harness.send(*messages)
    with consumer.start() as running:
        service.harness.wait_until_finished(running, consumer, len(messages))
        wait_until(lambda: not count_open_transactions(database), 10, "the last transaction to end")

    assert count_unfinished_records(database, consumer) == 0


def before_commit_of_current(service: Service, action: Callable[[], object]) -> Callable[[Session, Any], None]:
    """Return a handler, after which ``action`` runs once the worker has reserved the next event."""

    def on_commit(connection: Connection) -> None:
        if connection.info.pop("is current", False):
            action()

    def work(session: Session, received: Received[Thing]) -> None:
        write(session, received)
        session.connection().info["is current"] = received.payload.n == CURRENT

    event.listen(getattr(service.engine, "sync_engine", service.engine), "commit", on_commit)
    return work


def test_each_event_keeps_its_own_transaction(service: Service, messages: list[Message]) -> None:
    seen = list[Any]()

    def work(session: Session, _received: Received[Thing]) -> None:
        seen.extend(session.execute(text("SELECT txid_current(), coalesce(current_setting('app.tenant', true), '')")))
        session.execute(text("SET LOCAL app.tenant = 'a'"))

    run(service, service.consumer(work, workers=1), messages)

    transaction_ids, tenants = zip(*seen, strict=True)
    assert (len(set(transaction_ids)), set(tenants)) == (MANY, {""})


@pytest.mark.matrix("once")
def test_the_events_that_handlers_add_commit_with_their_own_transaction(
    service: Service, database: Engine, messages: list[Message]
) -> None:
    install(database)
    topic = unique("notes")

    def work(session: Session, received: Received[Thing]) -> None:
        Outbox().add(session, Event({}, type="note.saved", key=received.id), to=topic)
        if received.payload.n == NEXT:
            raise LookupError

    run(service, service.consumer(work, workers=1), messages)

    with database.connect() as connection:
        sql = text("SELECT event_key FROM pillarbox_event JOIN pillarbox_ready USING (id) WHERE event_key = ANY(:ids)")
        assert sorted(connection.scalars(sql, {"ids": list_ids(messages)})) == list_ids(messages, without=NEXT)


@pytest.mark.matrix("once")
def test_a_locked_record_of_the_next_event_does_not_fail_the_current_one(
    service: Service, database: Engine, messages: list[Message]
) -> None:
    harness, calls = service.harness, list[str]()
    consumer = service.consumer(lambda session, received: calls.append(received.id), workers=1)
    harness.send(*messages)
    with database.connect() as other:
        insert_record(other, consumer.name, messages[NEXT].event_id)
        with consumer.start() as running:
            wait_until(lambda: consumer.stats.applied == MANY - 1, what="all other events")
            other.rollback()
            harness.wait_until_finished(running, consumer, MANY)

    assert (sorted(calls), consumer.stats.retried, consumer.stats.duplicates) == (list_ids(messages), 0, 0)


@pytest.mark.parametrize("index", [NEXT, MANY - 1])
@pytest.mark.parametrize("problem", ["duplicate", "wrong payload"])
def test_a_next_event_that_cannot_use_its_transaction_leaves_nothing_behind(
    service: Service, messages: list[Message], problem: str, index: int
) -> None:
    changes: dict[str, Any] = {
        "duplicate": {"event_id": messages[index - 1].event_id},
        "wrong payload": {"payload": b'{"n": "no number"}'},
    }[problem]
    messages[index] = messages[index]._replace(**changes)
    run(service, service.consumer(write, workers=1), messages)

    assert sorted(service.harness.effects()) == list_ids(messages, without=index)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("failure", ["rollback through the driver", "deferred constraint"])
def test_a_failed_commit_is_not_blamed_on_the_next_event(
    service: Service, messages: list[Message], failure: str
) -> None:
    def work(session: Session, received: Received[Thing]) -> None:
        if received.payload.n == CURRENT and failure == "deferred constraint":
            session.execute(text("CREATE TEMP TABLE twice (n int UNIQUE DEFERRABLE INITIALLY DEFERRED) ON COMMIT DROP"))
            session.execute(text("INSERT INTO twice VALUES (1), (1)"))
        elif received.payload.n == CURRENT:
            session.connection().connection.rollback()
        write(session, received)

    consumer = service.consumer(work, workers=1)
    run(service, consumer, messages)

    (dead_letter,) = service.harness.dead_letters(consumer)
    assert dead_letter.event_id == messages[CURRENT].event_id
    assert sorted(service.harness.effects()) == list_ids(messages, without=CURRENT)


@pytest.mark.parametrize("kind", ["after_commit", "after_transaction_end", "callback"])
def test_no_transaction_is_open_while_the_applications_code_follows_a_commit(
    service: Service, messages: list[Message], kind: str
) -> None:
    states = list[str]()

    def work(session: Session, received: Received[Thing]) -> None:
        driver = session.connection().connection.driver_connection

        def record_state(*_arguments: object) -> None:
            states.append(driver.info.transaction_status.name)

        if received.payload.n == CURRENT and kind == "callback":
            after_commit(session, record_state)
        elif received.payload.n == CURRENT:
            event.listen(session, kind, record_state)

    run(service, service.consumer(work, workers=1), messages)

    assert states == ["IDLE"]


def test_a_setting_that_outlasts_the_transaction_does_not_reach_the_next_event(
    service: Service, messages: list[Message]
) -> None:
    tenants = set[str]()

    def work(session: Session, received: Received[Thing]) -> None:
        tenants.add(session.scalar(text("SELECT coalesce(current_setting('app.tenant', true), '')")))
        if received.payload.n == CURRENT:
            session.execute(text("SET app.tenant = 'a'"))

    run(service, service.consumer(work, workers=1), messages)

    assert tenants == {""}


def test_a_consumer_that_stops_during_the_commit_does_not_start_the_next_event(
    service: Service, database: Engine, messages: list[Message]
) -> None:
    consumer: Consumer = service.consumer(before_commit_of_current(service, lambda: consumer.stop()), workers=1)
    service.harness.send(*messages)
    with consumer.start():
        wait_until(lambda: consumer.stats.applied > CURRENT, what="the current event")

    assert sorted(service.harness.effects()) == list_ids(messages[:NEXT])
    assert count_unfinished_records(database, consumer) == 0


# One worker's connection


def start_record(inbox: InboxConnection, consumer: str, event_id: str) -> Connection:
    connection = inbox.begin()
    assert start_records_with_lock_timeout(connection, consumer, [event_id], inbox.idle_timeout, (1, 2)) == {event_id}
    return connection


def apply(inbox: InboxConnection, consumer: str, event_id: str, before_commit: Callable[[], object] = list) -> None:
    finish_records_by_commit(start_record(inbox, consumer, event_id), consumer, [event_id])
    before_commit()
    inbox.begin_next_with_commit(consumer)
    inbox.commit()
    inbox.end()


@pytest.fixture
def pool() -> ConnectionPool:
    return ConnectionPool(1)


@pytest.fixture
def inbox(database: Engine, pool: ConnectionPool) -> Iterator[InboxConnection]:
    """A worker whose next commit begins the transaction of the event "reserved"."""
    install(database)
    with (
        closing(pool),
        closing(InboxConnection(InboxConnection.prepare_engine(database), None, Borrower(pool))) as inbox,
    ):
        for _ in range(CURRENT):
            apply(inbox, unique("consumer"), "earlier")
        inbox.take_next = lambda: ("reserved", (1, 2))
        yield inbox


@pytest.mark.parametrize("work", ["another event", "own transaction"])
def test_other_work_does_not_commit_the_record_of_the_reserved_event(
    database: Engine, inbox: InboxConnection, work: str
) -> None:
    consumer = unique("consumer")
    apply(inbox, consumer, "current")
    assert count_open_transactions(database) == 1

    inbox.take_next = lambda: None
    if work == "another event":
        apply(inbox, consumer, "other")
    else:
        OwnStatements(inbox).write(lambda connection: insert_record(connection, consumer, "other"))

    with database.connect() as connection:
        sql = text("SELECT event_id FROM pillarbox_inbox_event WHERE consumer = :consumer ORDER BY event_id")
        assert list(connection.scalars(sql, {"consumer": consumer})) == ["current", "other"]


def test_a_worker_does_not_keep_a_connection_for_which_another_waits(
    inbox: InboxConnection, pool: ConnectionPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        connection_pool, "OVERFLOW_WAIT_SECONDS", 60
    )  # The other worker opens no connection of its own.
    with closing(InboxConnection(inbox.engine, None, Borrower(pool))) as other, ThreadPoolExecutor() as executor:
        attempts = list[Future[connection_pool.OpenConnection]]()

        def let_the_other_wait() -> None:
            attempts.append(executor.submit(other.acquire))
            wait_until(lambda: pool.has_waiting_borrowers)

        apply(inbox, unique("consumer"), "current", before_commit=let_the_other_wait)
        assert attempts[0].result(30).guard is other.guard
