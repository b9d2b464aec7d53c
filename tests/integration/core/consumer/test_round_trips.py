"""With psycopg 3, the inbox record's two steps share their round trips with BEGIN and COMMIT."""

import pickle
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import DatabaseError, IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Received, install
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.transactions import borrowed_connection
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.inbox.sql.records import (
    find_applied,
    finish_records_by_commit,
    start_records_with_lock_timeout,
)
from pillarbox.db.application.sessions import same_engine
from pillarbox.db.connections.round_trips import PREPARE_AFTER, CombinedStatements, find_combined_statements
from pillarbox.support.process.cpu_budget import CpuBudget
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from services.access import unique
from tests.support.brokers.memory import InMemory
from tests.support.consumer.any_driver import Service
from tests.support.consumer.shared_database import shared_database
from tests.support.frameworks.django_example import Project, run_script

pytestmark = pytest.mark.services

MANY = 3 * PREPARE_AFTER


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


@pytest.fixture(params=[create_engine, create_async_engine])
def service(request: pytest.FixtureRequest, database: Engine) -> Service:
    return Service(ConsumerHarness(InMemory(), database), request.param(database.url, poolclass=NullPool))


def get_driver(session: Session) -> Any:
    return session.connection().connection.driver_connection


def count_prepared_runs(session: Session) -> int:
    sql = "SELECT sum(generic_plans + custom_plans) FROM pg_prepared_statements WHERE name LIKE 'pillarbox%'"
    return int(session.scalar(text(sql)) or 0)


@pytest.mark.parametrize(
    ("situation", "round_trips"),
    [("backlog", 2), ("one key", 3), ("pooler", 3), ("CPU budget", 3), ("statistics are due", 3)],
)
def test_the_round_trips_of_an_event_with_one_statement(
    service: Service, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, situation: str, round_trips: int
) -> None:
    harness = service.harness
    monkeypatch.setattr(f"{CombinedStatements.__module__}.MAX_BUSY_SECONDS", 0 if "statistics" in situation else 600)
    if situation == "pooler":
        engine = getattr(service.engine, "sync_engine", service.engine)
        event.listen(engine, "do_connect", lambda *arguments: arguments[-1].update(prepare_threshold=None))

    with (tmp_path / "trace").open("w") as trace:

        def work(session: Session, event: Received[Thing]) -> None:
            session.execute(text("SELECT 1"))
            if situation == "CPU budget":
                runtime_of(consumer).budget = CpuBudget(1.0)
            if event.payload.n == MANY - 3:  # By now, each statement is prepared.
                get_driver(session).pgconn.trace(trace.fileno())
            elif event.payload.n == MANY - 1:
                get_driver(session).pgconn.untrace()

        consumer = service.consumer(work, workers=1)
        harness.send(*[harness.message(n, key="k" if situation == "one key" else f"k{n}") for n in range(MANY)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, MANY)

    assert (tmp_path / "trace").read_text().count("ReadyForQuery") == 2 * round_trips
    assert harness.inbox_count(consumer) == MANY


@pytest.mark.parametrize("event_id", ["it's", "back\\slash", "'); COMMIT; --", "100% ? $1 pillarbox_inbox_hold", "é€"])
def test_a_value_that_looks_like_sql_is_recorded_exactly(database: Engine, event_id: str) -> None:
    install(database)
    name = unique("consumer")
    with closing(InboxConnection(InboxConnection.prepare_engine(database))) as inbox:
        connection = inbox.begin()
        assert start_records_with_lock_timeout(connection, name, [event_id], inbox.idle_timeout) == {event_id}
        finish_records_by_commit(connection, name, [event_id])
        inbox.commit()

    with database.connect() as connection:
        assert find_applied(connection, name, [event_id]) == {event_id}


def test_records_are_finished_if_the_application_wraps_its_dialects_commit(service: Service, database: Engine) -> None:
    dialect = service.engine.dialect
    do_commit = dialect.do_commit
    dialect.do_commit = lambda connection: do_commit(connection)
    harness = service.harness
    consumer = service.consumer(lambda session, received: write_effect(session, received.id))
    messages = [harness.message(n, key=f"k{n}") for n in range(MANY)]

    harness.send(*messages)
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, MANY)

    event_ids = [message.event_id for message in messages]
    with database.connect() as connection:
        assert find_applied(connection, consumer.name, event_ids) == set(event_ids)


@pytest.mark.parametrize("refuses", [False, True])
def test_the_engines_commit_listener_runs_before_the_commit(service: Service, refuses: bool) -> None:
    visible = list[list[str]]()

    def before_commit(connection: Connection) -> None:
        if connection.info.pop("has handled an event", False):
            visible.append(service.harness.effects())
            if refuses:
                raise RuntimeError("refused")

    def work(session: Session, received: Received[Thing]) -> None:
        write_effect(session, received.id)
        session.connection().info["has handled an event"] = True
        engine = getattr(service.engine, "sync_engine", service.engine)
        if not event.contains(engine, "commit", before_commit):  # as late as the outbox's own listeners
            event.listen(engine, "commit", before_commit)

    consumer = service.consume(service.consumer(work))

    assert visible[0] == []
    assert len(service.harness.effects()) == service.harness.inbox_count(consumer) == (0 if refuses else 1)


def test_writes_after_a_rollback_through_the_driver_are_not_committed(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        session.connection().connection.rollback()
        write_effect(session, event.id)

    consumer = service.consume(service.consumer(work))

    assert (service.harness.effects(), service.harness.inbox_count(consumer)) == ([], 0)
    (dead_letter,) = service.harness.dead_letters(consumer)
    assert "PB-043" in dead_letter.error


def test_a_deferred_constraint_fails_the_attempt_and_keeps_its_details(service: Service) -> None:
    constraints = list[str]()
    engine = getattr(service.engine, "sync_engine", service.engine)
    event.listen(engine, "handle_error", lambda context: constraints.append(context.original_exception.diag.table_name))

    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id)
        if event.attempt == 1:
            session.execute(text("CREATE TEMP TABLE twice (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
            session.execute(text("INSERT INTO twice VALUES (1), (1)"))

    consumer = service.consume(service.consumer(work))

    assert (len(service.harness.effects()), consumer.stats.retried, constraints) == (1, 1, ["twice"])


@pytest.mark.parametrize(
    ("code", "error_class"), [("23505", IntegrityError), ("23U01", IntegrityError), ("ZZ001", DatabaseError)]
)
def test_an_error_at_the_commit_has_the_drivers_class_and_can_be_pickled(
    database: Engine, code: str, error_class: type[DatabaseError]
) -> None:
    install(database)
    name = unique("consumer")
    with closing(InboxConnection(InboxConnection.prepare_engine(database))) as inbox:
        connection = inbox.begin()
        start_records_with_lock_timeout(connection, name, ["id"], inbox.idle_timeout)
        connection.exec_driver_sql(f"""
            CREATE TEMP TABLE checked (n int);
            CREATE FUNCTION pg_temp.refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE SQLSTATE ''{code}''; END';
            CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON checked INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION pg_temp.refuse();
            INSERT INTO checked VALUES (1)
        """)
        finish_records_by_commit(connection, name, ["id"])
        with pytest.raises(DatabaseError) as raised:
            inbox.commit()

    assert (type(raised.value), raised.value.orig.sqlstate) == (error_class, code)
    assert str(pickle.loads(pickle.dumps(raised.value)).orig) == str(raised.value.orig)


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_begin_has_the_engines_options(database: Engine, level: str) -> None:
    is_deferrable = level == "READ COMMITTED"
    options = {"postgresql_deferrable": True} if is_deferrable else {}
    engine = create_engine(database.url, poolclass=NullPool, isolation_level=level, execution_options=options)
    service, seen = Service(ConsumerHarness(InMemory(), database), engine), list[Any]()
    sql = text(
        "SELECT upper(current_setting('transaction_isolation')), current_setting('transaction_deferrable') = 'on'"
    )
    service.consume(service.consumer(lambda session, _event: seen.extend(session.execute(sql))))

    assert seen == [(level, is_deferrable)]


def test_a_transaction_that_a_listener_has_begun_is_not_committed_early(service: Service) -> None:
    def select_tenant(connection: Connection) -> None:
        connection.connection.cursor().execute("SET LOCAL app.tenant = 'a'")

    event.listen(getattr(service.engine, "sync_engine", service.engine), "begin", select_tenant)
    tenants, sql = list[str](), text("SELECT current_setting('app.tenant')")
    service.consume(service.consumer(lambda session, _event: tenants.append(session.scalar(sql)), workers=1), MANY)

    assert tenants == ["a"] * MANY


def test_the_first_step_is_prepared_again_after_a_duplicate(service: Service) -> None:
    harness, runs = service.harness, list[int]()
    consumer = service.consumer(lambda session, _event: runs.append(count_prepared_runs(session)), workers=1)
    messages = [harness.message(n, key="k") for n in range(2 * MANY)]
    harness.send(*messages[:MANY], messages[0], *messages[MANY:])
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 2 * MANY + 1)

    assert runs[MANY - 1] == runs[-1] == MANY - PREPARE_AFTER


def test_nothing_is_prepared_if_the_driver_may_not_prepare(database: Engine) -> None:
    """That is also how a connection behind a pooler is set up."""
    engine = create_engine(database.url, poolclass=NullPool, connect_args={"prepare_threshold": None})
    service, runs = Service(ConsumerHarness(InMemory(), database), engine), list[int]()
    service.consume(
        service.consumer(lambda session, _event: runs.append(count_prepared_runs(session)), workers=1), MANY
    )

    assert runs == [0] * MANY


@pytest.mark.parametrize("library", [None, "gevent"])
def test_libpq_is_not_called_directly_where_it_would_block_all_greenlets(
    database: Engine, library: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(database)
    monkeypatch.setattr(borrowed_connection, "detect_monkey_patching", lambda: library)
    with closing(InboxConnection(InboxConnection.prepare_engine(database))) as inbox:
        assert (find_combined_statements(inbox.begin()) is None) == bool(library)


def test_no_attempt_fails_when_a_savepoint_has_discarded_the_prepared_statement(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id)
        if event.payload.n == MANY - 3:
            session.begin_nested().rollback()
            # psycopg runs DEALLOCATE ALL after a rollback, but only if it has prepared a statement itself.
            for name in session.scalars(text("SELECT name FROM pg_prepared_statements WHERE from_sql")).all():
                session.execute(text(f"DEALLOCATE {name}"))

    consumer = service.consume(service.consumer(work, workers=1), MANY)

    assert (len(service.harness.effects()), consumer.stats.retried, consumer.stats.database_unavailable) == (MANY, 0, 0)


def test_the_applications_dialect_is_unchanged_and_still_identifies_its_engine(database: Engine) -> None:
    engine = create_engine(database.url)
    dialect_class = type(engine.dialect)
    copy = InboxConnection.prepare_engine(engine)

    assert type(engine.dialect) is dialect_class is not type(copy.dialect)
    assert same_engine(engine, copy)
    assert same_engine(copy, engine)
    assert not same_engine(copy, database)
    assert copy.dialect in {engine.dialect}


COUNT_DJANGOS_ROUND_TRIPS = """
import tempfile
from django.db import connection, transaction
from pillarbox import ConsumerSettings
from pillarbox.frameworks.django import Consumer
from shop.models import Reservation
from shop.orders import place_order

connection.settings_dict["OPTIONS"]["prepare_threshold"] = 5  # Even so, no commit may begin the next transaction.
consumer = Consumer("stock", sources=["orders"], settings=ConsumerSettings(workers=1))
calls, committed, states, has_record = [], [], [], set()
trace = tempfile.NamedTemporaryFile("r")

@consumer.on("order.placed")
def reserve(event):
    calls.append(event.id)
    if len(calls) > 2:
        has_record.add(connection.connection.execute("SELECT txid_current_if_assigned() IS NOT NULL").fetchone()[0])
    Reservation.objects.create(order_id=event.aggregate[1])
    if len(calls) == 1:
        connection.connection.pgconn.trace(trace.fileno())
    if len(calls) == 2:
        connection.connection.pgconn.untrace()
        transaction.on_commit(lambda: committed.append(Reservation.objects.count()))
        commit = connection.commit  # After an `add`, Pillarbox replaces this method to keep the order of events.
        connection.commit = lambda: (states.append(connection.connection.info.transaction_status.name), commit())
    if len(calls) == 15:
        consumer.stop()

call_command("migrate")
for number in range(15):
    place_order(number + 1)
call_command("pillarbox", "relay", "--until-empty")
consumer.run()
print(f"round_trips={open(trace.name).read().count('ReadyForQuery')} {committed=} rows={Reservation.objects.count()}")
print(f"at the commit with a callback: {states[0]}")
print(f"each transaction has written its own record: {has_record}")
"""


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_a_django_handler_takes_three_round_trips_too(database_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, database_url)
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    output = run_script(project, COUNT_DJANGOS_ROUND_TRIPS)
    assert "round_trips=3 committed=[2] rows=15" in output
    assert "at the commit with a callback: INTRANS" in output
    assert "each transaction has written its own record: {True}" in output
