"""One call of ``apply_events``: which handlers run, what is committed, and which result each event gets."""

from collections.abc import Callable, Iterator
from contextlib import closing
from contextvars import ContextVar
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Connection, Engine, event, select
from sqlalchemy.orm import Session

from pillarbox import Inbox, Received
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.handlers.registry import DecodedEvent, decode_message
from pillarbox.core.consumer.transactions.handler_sessions import HandlerSessions
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.inbox_transaction import (
    DatabaseFailureKind,
    Failed,
    PartlyCommitted,
    apply_events,
)
from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.records import insert_records, start_records
from pillarbox.db.schema import inbox_event
from pillarbox.errors import ReservedInboxRecordError, UncommittedWritesError
from pillarbox.events.message import ID, OCCURRED_AT, TYPE
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.support.brokers.memory import InMemory
from tests.support.consumer.notes import Note
from tests.support.consumer.shared_database import shared_database

on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
on_postgres = pytest.mark.parametrize("database", ["postgres"], indirect=True)

# On MySQL and MariaDB, the stricter levels check for holds in a separate transaction.
LEVELS = {
    "SQLite": ("sqlite", None),
    "PostgreSQL": ("postgres", None),
    "PostgreSQL SERIALIZABLE": ("postgres", "SERIALIZABLE"),
    "MySQL": ("mysql", None),
    "MySQL SERIALIZABLE": ("mysql", "SERIALIZABLE"),
    "MariaDB": ("mariadb", "READ COMMITTED"),
    "MariaDB REPEATABLE READ": ("mariadb", "REPEATABLE READ"),
}
at_each_level = pytest.mark.parametrize(("database", "level"), LEVELS.values(), ids=LEVELS, indirect=["database"])


class Worker:
    """Applies events for a consumer that is not running. ``calls`` has one text for each call of a handler."""

    def __init__(self, database: Engine, inbox: InboxConnection) -> None:
        self.harness = ConsumerHarness(InMemory(), database)
        self.consumer = self.harness.consumer()
        self.inbox = inbox
        self.calls: list[str] = []

    def register(
        self,
        name: str = "write",
        event_type: str = "created",
        *,
        batched: bool = False,
        atomic: bool = True,
        then: Callable[[Any, str], object] = lambda _session, _ids: None,
    ) -> None:
        """Add a handler. It writes its events' IDs if it has a transaction, and calls ``then`` with the joined IDs."""

        def handle_batch(events: list[Received[Any]], session: Session) -> None:
            ids = "".join(received.id for received in events)
            self.calls.append(f"{name} {ids}")
            if atomic:
                write_effect(session, "", ids)
            then(session, ids)

        def handle(received: Received[Any], session: Session) -> None:
            handle_batch([received], session)

        if batched:
            handler = handle_batch if atomic else lambda events: handle_batch(events, None)
        else:
            handler = handle if atomic else lambda received: handle(received, None)

        handler.__qualname__ = name
        (self.consumer.on_batch if batched else self.consumer.on)(event_type)(handler)

    def decode(self, event_id: str, key: str = "k", event_type: str = "created") -> DecodedEvent:
        headers = {ID: event_id, TYPE: event_type, OCCURRED_AT: "2026-01-01T00:00:00Z"}
        incoming = IncomingMessage("orders", headers, b'{"n":1}', key, 0, False)
        decoded = decode_message(incoming, runtime_of(self.consumer).handlers)
        assert isinstance(decoded, DecodedEvent)

        decoded.hold_hashes = (parking.hash_event_id(event_id), parking.hash_key("orders", key))
        return decoded

    def apply(self, *events: DecodedEvent | str, level: str | None = None) -> Any:
        """Return the name of each event's result, or the failure of the whole transaction."""
        sessions = HandlerSessions()
        sessions.isolation_level = level
        decoded = [self.decode(each) if isinstance(each, str) else each for each in events]

        results = apply_events(self.inbox, sessions, self.consumer.name, decoded)
        if isinstance(results, dict):
            return [type(results[index]).__name__ for index in range(len(events))]
        return results

    def add_hold(self, key_hash: int, consumer: str | None = None) -> None:
        parked = parking.NewEvent(key_hash, uuid4().hex, "orders", "", None, {}, b"")
        with self.harness.database.begin() as connection:
            parking.park(connection, consumer or self.consumer.name, [parked])

    def add_records(self, insert: Callable[[Connection, str, str], object], event_ids: str) -> None:
        with self.harness.database.begin() as connection:
            insert(connection, self.consumer.name, event_ids)

    def read_records(self) -> tuple[str, str]:
        """Return the joined IDs of the applied records, and those of the unfinished records."""
        query = select(inbox_event).where(inbox_event.c.consumer == self.consumer.name).order_by("event_id")
        with self.harness.database.connect() as connection:
            records = connection.execute(query).all()

        applied = "".join(record.event_id for record in records if record.applied_at)
        unfinished = "".join(record.event_id for record in records if not record.applied_at)
        return applied, unfinished


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def worker(database: Engine) -> Iterator[Worker]:
    engine = InboxConnection.prepare_engine(database)
    if getattr(database.dialect, "is_mariadb", False):
        enable = "SET innodb_snapshot_isolation = ON"  # Otherwise REPEATABLE READ becomes READ COMMITTED.
        event.listen(engine, "connect", lambda connection, _record: connection.cursor().execute(enable))

    with closing(InboxConnection(engine)) as inbox:
        yield Worker(database, inbox)


# Duplicates, holds and unfinished records


@at_each_level
def test_only_new_events_without_a_hold_run_and_get_a_record(worker: Worker, level: str | None) -> None:
    worker.register(batched=True)
    worker.add_records(insert_records, "d")
    worker.add_hold(parking.hash_key("orders", "held"))
    worker.add_hold(parking.hash_event_id("p"))
    worker.add_hold(parking.hash_key("orders", "k"), consumer=uuid4().hex)
    held = partial(worker.decode, key="held")
    apply = partial(worker.apply, level=level)

    assert apply("d") == ["Duplicate"]
    assert apply("p") == ["Duplicate"]
    assert apply(held("h")) == ["Held"]
    assert apply(held("h"), held("i")) == ["Held", "Held"]
    assert apply("1") == ["Applied"]
    assert apply("2", held("h")) == ["Applied", "Held"]
    assert apply("d", "3") == ["Duplicate", "Applied"]
    assert apply("5", held("h"), "p", "4", "5") == ["Applied", "Held", "Duplicate", "Applied", "Duplicate"]

    assert worker.harness.notes() == ["1", "2", "3", "54"]
    assert worker.read_records() == ("12345d", "")


@at_each_level
def test_claimed_event_runs_despite_its_own_hold_and_new_events_beside_it_do_not(
    worker: Worker, level: str | None
) -> None:
    worker.register()
    worker.add_hold(parking.hash_key("orders", "k"))
    first, second = worker.decode("1"), worker.decode("2")
    first.hold_hashes = second.hold_hashes = ()

    assert worker.apply(first, level=level) == ["Applied"]
    assert worker.apply(first, second, "h", level=level) == ["Duplicate", "Applied", "Held"]
    assert (worker.harness.notes(), worker.read_records()) == (["1", "2"], ("12", ""))


@at_each_level
def test_unfinished_record_is_not_a_duplicate_and_stops_its_whole_batch(worker: Worker, level: str | None) -> None:
    worker.register()
    worker.add_records(insert_records, "d")
    worker.add_records(start_records, "u")

    for event_ids in ("u", "u1", "1u", "du", "1du2"):
        assert isinstance(worker.apply(*event_ids, level=level), PartlyCommitted), event_ids

    assert (worker.calls, worker.read_records()) == ([], ("d", "u"))
    assert worker.apply("d", "1", level=level) == ["Duplicate", "Applied"]


# The calls of the handlers


@on_sqlite
@pytest.mark.parametrize("atomic", [True, False])
def test_batch_is_grouped_by_type_without_reordering_a_key(worker: Worker, atomic: bool) -> None:
    worker.register("all", batched=True, atomic=atomic)
    worker.register("each", atomic=atomic)
    worker.register("pay", "paid", atomic=atomic)
    worker.register("ship", "paid", atomic=atomic)
    created, paid = worker.decode, partial(worker.decode, event_type="paid")

    results = worker.apply(paid("1", "a"), created("2", "b"), paid("3", "c"), created("4", "a"), paid("5", "a"))

    assert results == ["Applied" if atomic else "NeedsRecord"] * 5
    assert worker.calls == ["pay 1", "ship 1", "pay 3", "ship 3", "all 24", "each 2", "each 4", "pay 5", "ship 5"]
    assert worker.read_records() == ("12345" if atomic else "", "")


@on_sqlite
def test_duplicate_does_not_run_in_a_batch_with_several_types(worker: Worker) -> None:
    worker.register(batched=True)
    worker.register("pay", "paid")
    worker.add_records(insert_records, "d")

    worker.apply("d", "1", worker.decode("2", event_type="paid"))

    assert worker.calls == ["write 1", "pay 2"]


@on_sqlite
def test_each_call_gets_its_own_payload_class_and_context_variables(worker: Worker) -> None:
    tenant, seen = ContextVar("tenant", default=""), list[tuple[type, str]]()

    @worker.consumer.on_batch("created")
    def handle_batch(events: list[Received[Any]]) -> None:
        tenant.set("batch")

    @worker.consumer.on("created")
    def handle(received: Received[Thing]) -> None:
        seen.append((type(received.payload), tenant.get()))
        tenant.set(received.id)

    worker.apply("1", "2")

    assert seen == [(Thing, "")] * 2


@on_sqlite
def test_no_event_of_a_batch_can_be_recorded_by_its_handler(worker: Worker) -> None:
    worker.register(batched=True, then=lambda session, ids: Inbox(worker.consumer.name).once(session, ids[-1]))

    assert isinstance(worker.apply("1", "2").error, ReservedInboxRecordError)


@on_sqlite
@pytest.mark.parametrize(
    ("atomic", "repeated"),
    [(True, ["all 123", "each 1", "each 2", "each 3"]), (False, ["all 3", "each 2", "each 3"])],
)
def test_only_calls_without_a_transaction_are_skipped_after_a_failure(
    worker: Worker, atomic: bool, repeated: list[str]
) -> None:
    def fail_once(_session: Session, event_id: str) -> None:
        assert event_id != "2" or not next(failures, False)

    failures = iter([True])
    worker.register("all", batched=True, atomic=atomic)
    worker.register("each", atomic=atomic, then=fail_once)
    first, second = worker.decode("1"), worker.decode("2")
    assert isinstance(worker.apply(first, second), Failed)

    worker.calls.clear()
    worker.apply(first, second, "3")

    assert worker.calls == repeated


@on_sqlite
@pytest.mark.parametrize(
    ("atomic", "batched", "final_ids"), [(False, True, "12"), (False, False, "1"), (True, True, "")]
)
def test_uncommitted_writes_are_final_only_for_the_events_of_a_call_without_a_transaction(
    worker: Worker, atomic: bool, batched: bool, final_ids: str
) -> None:
    worker.register(batched=batched, atomic=atomic, then=lambda *_: Session().add(Note()))
    events = [worker.decode("1"), worker.decode("2")]

    assert isinstance(worker.apply(*events).error, UncommittedWritesError)
    assert "".join(each.event_id for each in events if each.final_error) == final_ids
    assert [each.succeeded_handlers for each in events] == [set(), set()]


# Partial commits


def commit_first_and_roll_back_second(session: Session, event_ids: str) -> None:
    if event_ids == "1":
        session.connection().connection.commit()
    elif event_ids == "2":
        session.connection().connection.rollback()


@on_postgres
@pytest.mark.parametrize("handlers", ["for one event", "for two types", "beside a batch handler"])
def test_rollback_after_another_events_commit_is_not_a_success(worker: Worker, handlers: str) -> None:
    if handlers == "beside a batch handler":
        worker.register("write batch", batched=True)
    worker.register(batched=handlers == "for two types", then=commit_first_and_roll_back_second)
    worker.register(event_type="paid", batched=True, then=commit_first_and_roll_back_second)
    worker.add_records(insert_records, "d")
    second = worker.decode("2", event_type="paid" if handlers == "for two types" else "created")

    assert worker.apply("1", "d", second) == ["PartlyCommitted", "Duplicate", "PartlyCommitted"]
    assert worker.read_records() == ("d", "12")


@on_postgres
def test_partial_commit_is_detected_if_the_final_commit_fails(worker: Worker) -> None:
    def commit_and_violate_a_constraint(session: Session, _ids: str) -> None:
        connection = session.connection()
        connection.connection.commit()
        connection.exec_driver_sql("CREATE TABLE seat (number int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
        connection.exec_driver_sql("INSERT INTO seat VALUES (1), (1)")

    worker.register(then=commit_and_violate_a_constraint)

    assert worker.apply("1") == ["PartlyCommitted"]


# Errors of the database, for which ``on_error`` must not drop the event


def fail_on_record(connection: Connection, worker: Worker, step: str, sqlstate: str) -> None:
    """Make PostgreSQL raise an error when this consumer starts, finishes or commits an inbox record."""
    name = f"fail_{uuid4().hex}"
    connection.exec_driver_sql(
        f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE SQLSTATE '{sqlstate}'; END $$"
    )
    connection.exec_driver_sql(
        f"CREATE CONSTRAINT TRIGGER {name} AFTER {'INSERT' if step == 'start' else 'UPDATE'} ON pillarbox_inbox_event"
        f" INITIALLY {'DEFERRED' if step == 'commit' else 'IMMEDIATE'}"
        f" FOR EACH ROW WHEN (NEW.consumer = '{worker.consumer.name}') EXECUTE FUNCTION {name}()"
    )


@on_postgres
@pytest.mark.parametrize(
    ("step", "sqlstate", "cause"),
    [
        ("start", "40P01", DatabaseFailureKind.CONFLICT),
        ("start", "55P03", DatabaseFailureKind.RECORD_LOCKED),
        ("start", "53100", DatabaseFailureKind.OUTAGE),
        ("start", "23505", DatabaseFailureKind.OUTAGE),
        ("finish", "40001", DatabaseFailureKind.CONFLICT),
        ("finish", "53100", DatabaseFailureKind.WRITES_REJECTED),
        ("commit", "40001", DatabaseFailureKind.CONFLICT),
        ("commit", "53100", DatabaseFailureKind.WRITES_REJECTED),
        ("commit", "58030", DatabaseFailureKind.CONNECTION_LOST),
    ],
)
def test_database_error_at_each_step_is_not_a_failure_of_the_event(
    worker: Worker, database: Engine, step: str, sqlstate: str, cause: DatabaseFailureKind
) -> None:
    worker.register()
    with database.begin() as connection:
        fail_on_record(connection, worker, step, sqlstate)

    assert worker.apply("1").cause is cause
    assert worker.apply("1", "2").cause is cause
    assert (worker.harness.notes(), worker.read_records()) == ([], ("", ""))


@on_postgres
def test_connection_that_is_lost_at_the_commit_is_not_a_failure_of_the_event(worker: Worker) -> None:
    def lose_connection(connection: Connection) -> None:
        connection.invalidate()
        raise OSError("Some async drivers raise errors that SQLAlchemy does not wrap.")

    worker.register(then=lambda session, _: event.listen(session.connection(), "commit", lose_connection))

    assert worker.apply("1").cause is DatabaseFailureKind.CONNECTION_LOST


@on_postgres
def test_connection_that_is_lost_in_a_handler_is_not_a_failure_of_the_event(worker: Worker) -> None:
    end_connection = "SELECT pg_terminate_backend(pg_backend_pid())"
    worker.register(then=lambda session, _: session.connection().exec_driver_sql(end_connection))

    assert worker.apply("1").cause is DatabaseFailureKind.CONNECTION_LOST


@on_postgres
def test_full_disk_of_another_database_is_a_failure_of_the_event(worker: Worker, database: Engine) -> None:
    def write_elsewhere(_session: Session, _ids: str) -> None:
        with database.begin() as connection:
            connection.exec_driver_sql("DO $$ BEGIN RAISE disk_full; END $$")

    worker.register(then=write_elsewhere)

    assert isinstance(worker.apply("1"), Failed)
