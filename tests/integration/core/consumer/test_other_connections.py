"""A handler with a transaction cannot write to its database on another connection by accident."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from sqlalchemy import Engine, NullPool, create_engine, func, insert, inspect, select, text
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Event, FailedEvent, FailurePolicy, Inbox, Outbox, Received, RetryPolicy, separate_transaction
from pillarbox.core.inbox.once import OnceHandler
from pillarbox.effects import SAME_KEY, Effects
from pillarbox.errors import SecondConnectionError
from pillarbox.frameworks.celery import once
from pillarbox_lab.conformance.consumer_harness import WAIT, Thing, write_effect
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service
from tests.support.consumer.notes import Note, on_async_drivers, on_sync_drivers, on_sync_servers, save
from tests.support.consumer.stored_functions import writing_function

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

on_each_database = pytest.mark.matrix("each_case_and_database")
on_postgres = pytest.mark.parametrize("driver", ["postgres+psycopg"], indirect=True)
on_mysql = pytest.mark.parametrize("driver", ["mysql+pymysql"], indirect=True)
on_each_mode = pytest.mark.parametrize("options", [{}, {"isolation_level": "AUTOCOMMIT"}], ids=["transaction", "auto"])

TABLE = Note.__table__
INSERT = f"INSERT INTO {TABLE} (event_id, note) VALUES ('', 'second')"


def write_in_session(engine: Engine) -> None:
    with Session(engine) as session:
        save(session, "second")


def write_many(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(insert(Note), [{"event_id": "", "note": "second"}] * 2)


def write_without_parameters(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execution_options(no_parameters=True).exec_driver_sql(INSERT)


def write_on_new_engine(engine: Engine) -> None:
    url = engine.url.set(host="localhost") if engine.name == "postgresql" else engine.url
    with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        write_effect(connection, "", "second")


def add_event(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        Outbox().add(session, Event({}, type="note.saved"), to="notes")


WRITES: dict[str, Callable[[Engine], object]] = {
    "session": write_in_session,
    "many": write_many,
    "no parameters": write_without_parameters,
    "engine": write_on_new_engine,
    "event": add_event,
    "to_thread": lambda engine: asyncio.run(asyncio.to_thread(write_in_session, engine)),
}


def fail_once(work: Callable[[Any], object]) -> Callable[[Session, Any], None]:
    def handle(session: Session, event: Received[Thing]) -> None:
        work(event)
        if event.attempt == 1:
            raise TimeoutError

    return handle


def list_codes(service: Service, consumer: Any) -> list[str]:
    return [dead.error.partition("[")[2][:6] for dead in service.harness.dead_letters(consumer)]


@on_sync_drivers
@pytest.mark.parametrize("write", WRITES)
def test_write_is_refused_and_the_event_is_kept_although_the_handler_catches_the_error(
    service: Service, write: str
) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, "own")
        with suppress(Exception):
            WRITES[write](service.harness.database)

    consumer = service.consume(service.consumer(work))
    assert (list_codes(service, consumer), service.harness.notes()) == (["PB-064"], [])


@on_postgres
@pytest.mark.parametrize("end", [Session.flush, Session.commit])
def test_several_objects_in_the_first_statement_of_an_autocommit_engine_are_refused(
    service: Service, end: Callable[[Session], None]
) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with Session(create_engine(service.engine.url, poolclass=NullPool, isolation_level="AUTOCOMMIT")) as second:
            second.add_all([Note(event_id="", note="first"), Note(event_id="", note="second")])
            end(second)

    assert (list_codes(service, service.consume(service.consumer(work))), service.harness.notes()) == (["PB-064"], [])


def run_and_commit(engine: Engine, *statements: str, **options: Any) -> None:
    with engine.execution_options(**options).begin() as second:
        for statement in statements:
            second.exec_driver_sql(statement)


def run_on_second_connection(service: Service, *statements: str, **options: Any) -> list[str]:
    """Commit the statements in a handler, and return the codes of its dead letters."""

    consumer = service.consumer(lambda *_: run_and_commit(service.harness.database, *statements, **options))
    return list_codes(service, service.consume(consumer))


@on_postgres
@on_each_mode
@pytest.mark.parametrize(
    "statement",
    [
        f"SELECT ';'; /* why */ {INSERT}",
        f"EXPLAIN (ANALYZE) {INSERT}",
        f"LOCK {TABLE} IN ROW EXCLUSIVE MODE; {INSERT}",
        f"CREATE TEMP TABLE staging (n int) ON COMMIT DROP; {INSERT}",
        f"{INSERT}; COMMIT",
        f"{INSERT}; END",
        f"BEGIN; {INSERT}; END",
        f"DO $$ BEGIN {INSERT}; END $$",
        "SELECT 1 AS n INTO second_copy",
    ],
    ids=["select", "explain", "lock", "temporary", "commit", "end", "begin", "do", "into"],
)
def test_write_behind_a_harmless_keyword_is_refused(service: Service, statement: str, options: Any) -> None:
    assert (run_on_second_connection(service, statement, **options), service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
@on_each_mode
def test_ddl_is_refused(service: Service, options: Any) -> None:
    with service.harness.database.begin() as connection:  # An earlier temporary table does not explain it.
        connection.exec_driver_sql("CREATE TEMPORARY TABLE earlier (n int)")

    assert run_on_second_connection(service, f"CREATE VIEW second AS SELECT * FROM {TABLE}", **options) == ["PB-064"]
    assert "second" not in inspect(service.harness.database).get_view_names()
    service.harness.database.dispose()


@on_postgres
@on_each_mode
@pytest.mark.parametrize("ddl", ["CREATE SCHEMA second", "DROP TABLE spare", "TRUNCATE spare"])
def test_ddl_in_a_function_is_refused(service: Service, options: Any, ddl: str) -> None:
    engine = service.harness.database
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE IF EXISTS spare; CREATE TABLE spare AS SELECT 1 AS n")
        connection.exec_driver_sql(f"CREATE OR REPLACE FUNCTION change() RETURNS void LANGUAGE sql AS '{ddl}'")

    engine.dispose()
    assert run_on_second_connection(service, "SELECT change()", **options) == ["PB-064"]
    with engine.connect() as connection:
        assert connection.execute(text("SELECT n, to_regnamespace('second') FROM spare")).all() == [(1, None)]


@on_postgres
@pytest.mark.parametrize(
    "statement", ["LOCK spare", "SELECT abs(n) FROM spare FOR UPDATE", "ANALYZE spare", "SELECT txid_current()"]
)
def test_a_transaction_id_alone_is_no_write(service: Service, statement: str) -> None:
    with service.harness.database.begin() as connection:
        connection.exec_driver_sql("DROP TABLE IF EXISTS spare; CREATE TABLE spare AS SELECT 1 AS n")

    service.harness.database.dispose()
    consumer = service.consumer(lambda *_: run_and_commit(service.harness.database, statement))
    assert service.consume(consumer).stats.retried == 0


@on_sync_servers
@on_each_mode
def test_creating_a_temporary_table_is_no_write(service: Service, options: Any) -> None:
    statements = "CREATE TEMPORARY TABLE report (n int)", "SELECT abs(n) FROM report"
    assert run_on_second_connection(service, *statements, **options) == []
    service.harness.database.dispose()


@on_postgres
@pytest.mark.parametrize("reads_first", [True, False])
def test_copy_on_the_drivers_cursor_is_refused(service: Service, reads_first: bool) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with service.sessions.begin() as second:
            if reads_first:
                second.execute(text("SELECT 1"))
            with second.connection().connection.cursor().copy(f"COPY {TABLE} (event_id, note) FROM STDIN") as rows:
                rows.write_row(["", "copied"])

    assert (list_codes(service, service.consume(service.consumer(work))), service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
@on_each_mode
def test_write_that_would_wait_for_the_handlers_lock_is_refused(service: Service, options: Any) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        session.execute(text(f"UPDATE {TABLE} SET note = 'own'"))
        with service.harness.database.execution_options(**options).begin() as second:
            second.execute(text(f"UPDATE {TABLE} SET note = 'again'"))

    write_in_session(service.harness.database)
    consumer = service.consumer(work, failures=FailurePolicy(retry=RetryPolicy(max_attempts=1)))
    assert (list_codes(service, service.consume(consumer)), service.harness.notes()) == (["PB-064"], ["second"])


@on_sync_servers
def test_commit_in_plain_sql_is_checked_too(service: Service) -> None:
    with writing_function(service.harness.database) as call:
        codes = run_on_second_connection(service, "BEGIN", call, "COMMIT", isolation_level="AUTOCOMMIT")
    assert (codes, service.harness.notes()) == (["PB-064"], [])


@on_postgres
@on_each_mode
def test_write_in_the_same_string_as_begin_is_refused(service: Service, options: Any) -> None:
    with writing_function(service.harness.database) as call:
        codes = run_on_second_connection(service, f"BEGIN; {call}", "COMMIT", **options)
    assert (codes, service.harness.notes()) == (["PB-064"], [])


@on_postgres
def test_the_check_lets_a_transaction_in_plain_sql_choose_its_isolation_level(service: Service) -> None:
    statements = "BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "SELECT abs(1)", "COMMIT"
    assert run_on_second_connection(service, *statements, isolation_level="AUTOCOMMIT") == []


@on_mysql
def test_unlock_tables_does_not_commit_a_hidden_write(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with create_engine(service.engine.url, poolclass=NullPool).begin() as second:  # A pool would keep the lock.
            for statement in (f"LOCK TABLES {TABLE} WRITE", call, "UNLOCK TABLES"):
                second.exec_driver_sql(statement)

    with writing_function(service.harness.database) as call:
        consumer = service.consume(service.consumer(work))
    assert (list_codes(service, consumer), service.harness.notes()) == (["PB-064"], [])


@pytest.mark.parametrize("driver", ["mariadb+pymysql"], indirect=True)
def test_write_in_an_anonymous_block_is_refused(service: Service) -> None:
    codes = run_on_second_connection(service, f"BEGIN NOT ATOMIC {INSERT}; END", isolation_level="AUTOCOMMIT")
    assert (codes, service.harness.notes()) == (["PB-064"], [])


@pytest.mark.matrix("once")
@on_mysql
@on_each_mode
@pytest.mark.parametrize("declaration", ["", "READS SQL DATA"])
def test_procedure_cannot_write_whatever_it_declares(service: Service, declaration: str, options: Any) -> None:
    body = INSERT if declaration else f"BEGIN {INSERT}; COMMIT; END"
    with service.harness.database.begin() as connection:
        connection.exec_driver_sql("DROP PROCEDURE IF EXISTS save_note")
        connection.exec_driver_sql(f"CREATE PROCEDURE save_note() {declaration} {body}")

    assert run_on_second_connection(service, "CALL save_note()", **options) == ["PB-064"]
    assert service.harness.notes() == []


@on_mysql
@on_each_mode
def test_the_check_does_not_change_found_rows(service: Service, options: Any) -> None:
    totals = []

    def work(session: Session, event: Received[Thing]) -> None:
        with service.harness.database.execution_options(**options).begin() as second:
            for column in ("n", "abs(n)"):
                second.execute(text(f"SELECT SQL_CALC_FOUND_ROWS {column} FROM (SELECT 1 n UNION SELECT 2) t LIMIT 1"))
                totals.append(second.scalar(text(f"SELECT {column.replace('n', 'FOUND_ROWS()')}")))

    write_in_session(service.harness.database)  # The server counts the writes of a pooled connection's whole life.
    assert (list_codes(service, service.consume(service.consumer(work))), totals) == ([], [2, 2])


@on_mysql
@on_each_mode
def test_function_cannot_write_beside_found_rows(service: Service, options: Any) -> None:
    with writing_function(service.harness.database) as call:
        codes = run_on_second_connection(service, f"{call}, FOUND_ROWS()", **options)
    assert (codes, service.harness.notes()) == (["PB-064"], [])


@on_mysql
def test_function_cannot_write_in_a_streamed_query_in_autocommit_mode(service: Service) -> None:
    with writing_function(service.harness.database) as call:
        codes = run_on_second_connection(service, call, isolation_level="AUTOCOMMIT", stream_results=True)
    assert (codes, service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
def test_an_allowed_write_does_not_count_against_the_queries_around_it(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with service.sessions.begin() as second:
            second.execute(text("SELECT abs(1)"))
            with separate_transaction():
                second.execute(text(INSERT))
            second.execute(text("SELECT abs(1)"))

    assert (service.consume(service.consumer(work)).stats.retried, service.harness.notes()) == (0, ["second"])


@pytest.mark.matrix("once")
@on_async_drivers
@on_each_mode
def test_async_connection_is_checked_by_the_server_too(service: Service, options: Any) -> None:
    if service.engine.name == "sqlite":
        pytest.skip("SQLite has no stored functions.")

    consumer = service.harness.consumer(database=service.sessions)
    results = []

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        engine = create_async_engine(service.engine.url, poolclass=NullPool, execution_options=options)
        async with engine.begin() as second:
            results.append(await second.scalar(text("SELECT abs(-1)")))
            await second.execute(text(call))

    with writing_function(service.harness.database) as call:
        service.consume(consumer)
    assert (list_codes(service, consumer), set(results), service.harness.notes()) == (["PB-064"], {1}, [])


@on_sync_servers
def test_on_error_does_not_drop_the_event(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        try:
            write_in_session(service.harness.database)
        except SecondConnectionError:
            raise LookupError from None

    failures = FailurePolicy(retry=RetryPolicy(max_attempts=1), on_error={Exception: "drop"})
    assert list_codes(service, service.consume(service.consumer(work, failures=failures))) == ["PB-064"]


@on_sync_servers
@on_each_database
@on_each_mode
def test_query_that_calls_a_writing_function_is_refused(service: Service, options: Any) -> None:
    with writing_function(service.harness.database) as call:
        codes = run_on_second_connection(service, call, **options)
    assert (codes, service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
@on_each_database
def test_reads_and_other_databases_are_allowed(service: Service, tmp_path: Path) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with Session(create_engine(service.engine.url, poolclass=NullPool)) as second:
            second.execute(text("RESET ROLE" if service.engine.name == "postgresql" else "DO 1"))
            second.execute(select(func.length(Note.note)))
            second.execute(text("SELECT 'a; delete it' /* ; update it */;"))
            second.execute(text("WITH actions AS (SELECT 'delete' AS name) SELECT name FROM actions"))
            second.execute(text(f"EXPLAIN DELETE FROM {Note.__table__}"))
        with create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("CREATE TABLE log (n INT)")

    stats = service.consume(service.consumer(work)).stats
    assert (stats.applied, stats.retried) == (1, 0)


@on_sync_servers
def test_audit_log_survives_the_rollback_and_the_block_allows_nothing_after_it(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with separate_transaction():
            write_in_session(service.harness.database)
        if event.attempt == 1:
            write_in_session(service.harness.database)

    assert service.consume(service.consumer(work)).stats.retried == 1
    assert service.harness.notes() == ["second"] * 2


@on_sync_servers
def test_effects_and_their_functions_need_no_block(service: Service) -> None:
    def charge(event: Received[Thing]) -> None:
        effects.call(event, "charge", lambda _key: write_in_session(service.harness.database), in_doubt=SAME_KEY)

    consumer = service.consumer(fail_once(charge))
    effects = Effects(consumer.name, service.engine)
    assert (service.consume(consumer).stats.applied, service.harness.notes()) == (1, ["second"])


@on_sync_servers
def test_listeners_after_the_commit_and_the_rollback_need_no_block(service: Service) -> None:
    def log(_session: Session) -> None:
        with service.harness.database.begin() as connection:
            write_effect(connection, "", "logged")

    listen(service.sessions, "after_commit", log)
    listen(service.sessions, "after_rollback", log)
    service.consume(service.consumer(fail_once(lambda _: None)))
    assert service.harness.notes() == ["logged"] * 2


@on_async_drivers
def test_task_of_a_failed_attempt_stays_refused_and_that_of_a_committed_one_may_write(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions, workers=1)
    may_write, tasks, results = asyncio.Event(), list[Any](), list[Any]()

    async def write_later(note: str) -> None:
        await may_write.wait()
        async with service.sessions() as second:
            await second.run_sync(save, note)

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        if len(tasks) == 2:
            may_write.set()
            results.extend(await asyncio.gather(*tasks, return_exceptions=True))
            return

        tasks.append(asyncio.create_task(write_later(f"attempt {event.attempt}")))
        if event.attempt == 1:
            raise TimeoutError

    service.harness.send(*[service.harness.message(n, key="same") for n in range(2)])
    with consumer.start() as running:
        service.harness.wait_until_finished(running, consumer, 2)
    assert ([type(result) for result in results], service.harness.notes()) == (
        [SecondConnectionError, type(None)],
        ["attempt 2"],
    )


@on_async_drivers
def test_refusal_between_the_call_and_the_commit_fails_the_attempt(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions)
    tasks: list[Any] = []

    async def write() -> None:
        async with service.sessions() as second:
            await second.run_sync(save, "second")

    @consumer.on("thing.happened")
    async def start(event: Received[Thing], session: AsyncSession) -> None:
        tasks.append(asyncio.create_task(write()))

    @consumer.on("thing.happened")
    async def wait(event: Received[Thing], session: AsyncSession) -> None:
        await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), WAIT)

    assert (list_codes(service, service.consume(consumer)), service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
def test_dead_letter_callback_is_guarded_too(service: Service) -> None:
    consumer, errors = service.consumer(lambda session, event: 1 / 0), []

    @consumer.on_dead_letter
    def report(event: FailedEvent, session: Session) -> None:
        if not errors:
            with pytest.raises(SecondConnectionError) as raised:
                write_in_session(service.harness.database)
            errors.append(raised.value)

    service.consume(consumer)
    assert (len(errors), service.harness.notes()) == (1, [])


# Tasks with @once


@contextmanager
def run_task(service: Service, consumer: str, ids: list[str]) -> Iterator[Session]:
    with service.sessions() as session, OnceHandler(Inbox(consumer), save).transaction(session, ids):
        yield session


@on_sync_servers
def test_task_with_once_fails_and_leaves_no_record(service: Service) -> None:
    name = service.harness.source
    with pytest.raises(SecondConnectionError), run_task(service, name, ["t-1"]), suppress(SecondConnectionError):
        write_in_session(service.harness.database)

    with run_task(service, name, ["t-1"]) as session:
        write_effect(session, "", "own")
    assert service.harness.notes() == ["own"]


@on_async_drivers
def test_async_function_with_once_is_guarded_too(service: Service) -> None:
    async def run() -> None:
        handler = OnceHandler(Inbox(service.harness.source), run)
        async with service.sessions() as session, handler.async_transaction(session, ["t-1"]):
            await session.run_sync(write_effect, "", "own")
            with suppress(SecondConnectionError):
                async with service.sessions() as second:
                    await second.run_sync(save, "second")

    with pytest.raises(SecondConnectionError):
        asyncio.run(run())
    assert service.harness.notes() == []


@on_sync_servers
def test_nested_once_may_write_only_with_a_record_of_its_own(service: Service) -> None:
    name = service.harness.source
    with run_task(service, name, ["t-1"]), run_task(service, f"{name}-inner", ["t-1"]) as inner:
        write_effect(inner, "", "recorded")

    with pytest.raises(SecondConnectionError), run_task(service, name, ["t-2"]), run_task(service, name, []) as inner:
        write_effect(inner, "", "direct call")
    assert service.harness.notes() == ["recorded"]


@on_sync_servers
def test_celerys_database_backend_needs_no_block(service: Service) -> None:
    url = service.engine.url.render_as_string(hide_password=False)
    app = Celery(broker="memory://", backend=f"db+{url}", set_as_current=False)

    @app.task(bind=True, name=service.harness.source, shared=False)
    @once("tasks", sessionmaker(service.harness.database))
    def report_progress(task: Any, session: Session) -> None:
        task.update_state(state="PROGRESS")
        write_effect(session, "", "own")

    task_id = report_progress.apply(throw=True).id
    assert (app.backend.get_state(task_id), service.harness.notes()) == ("PROGRESS", ["own"])
