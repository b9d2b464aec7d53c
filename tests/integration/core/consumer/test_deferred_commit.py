"""The ways in which existing code ends a session's transaction, and what the real commit then includes."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Engine, insert, select, text
from sqlalchemy.event import listen, listens_for
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Event, Inbox, Outbox, Received
from pillarbox.core.inbox.once import OnceHandler
from pillarbox_lab.conformance.consumer_harness import Thing, effect, unique_names, write_effect
from services.access import unique
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service
from tests.support.consumer.notes import Note, on_async_drivers, on_main_drivers, on_sync_drivers, on_sync_servers, save

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

on_each_database = pytest.mark.matrix("each_case_and_database")


def run_until_dead(service: Service, work: Callable[[Session, Any], object], **changes: Any) -> str:
    """Return the error of the event's dead letter, and check that nothing was written."""
    (dead,) = service.harness.dead_letters(service.consume(service.consumer(work, **changes)))
    assert service.harness.notes() == []
    return str(dead.error)


# with session.begin()


@on_sync_drivers
@on_each_database
def test_begin_blocks_take_effect_once_after_the_handler(service: Service) -> None:
    commits, visible = list[Session](), list[str]()
    listen(service.sessions, "before_commit", commits.append)

    def work(session: Session, event: Received[Thing]) -> None:
        commits.clear()
        with session.begin():
            session.add(row := Note(event_id="", note="first"))
        assert "note" not in vars(row)  # The block has flushed and expired the row.
        with session, session.begin():
            save(session, "second")
        visible.extend(service.harness.notes())
        assert event.attempt == 2

    service.consume(service.consumer(work))
    assert (service.harness.notes(), visible, len(commits)) == (["first", "second"], [], 2)


@on_async_drivers
@on_each_database
def test_async_begin_block_commits_once_and_its_caught_exception_fails_the_attempt(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions)

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        with suppress(LookupError):
            async with session, session.begin():
                session.add(Note(event_id="", note=f"attempt {event.attempt}"))
                if event.attempt == 1:
                    raise LookupError

    service.consume(consumer)
    assert service.harness.notes() == ["attempt 2"]


@on_main_drivers
@pytest.mark.parametrize("cause", ["after a write", "before any statement", "in the flush"])
def test_caught_exception_of_a_begin_block_fails_the_attempt(service: Service, cause: str) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        if cause != "before any statement":
            save(session, "saved")
        with suppress(LookupError, IntegrityError), session.begin():
            if cause == "in the flush":
                session.add(Note(event_id=None, note="invalid"))
                return
            if cause == "after a write":
                write_effect(session, event.id)
            raise LookupError

    assert "PB-043" in run_until_dead(service, work)


@on_main_drivers
@pytest.mark.parametrize("error", [LookupError, InvalidRequestError])
def test_uncaught_exception_of_a_begin_block_keeps_its_class(service: Service, error: type[Exception]) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with session, session.begin():
            write_effect(session, event.id)
            raise error("no such order")

    assert run_until_dead(service, work) == f"{error.__name__}: no such order"


# rollback() and close() after a commit


@on_main_drivers
@on_each_database
def test_rollback_and_close_after_a_commit_keep_the_writes_and_the_session(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        row = save(session, "first")
        session.execute(text("SELECT count(*), lower('A') FROM conformance_effect"))
        session.rollback()
        assert "note" not in vars(row)
        session.close()
        row.note = "changed after close()"
        with session:
            save(session, "second")
        assert event.attempt == 2

    service.consume(service.consumer(work))
    assert service.harness.notes() == ["first", "second"]


@on_sync_drivers
def test_unit_of_work_keeps_its_loaded_values_and_runs_its_after_commit_listener(service: Service) -> None:
    service.sessions.configure(expire_on_commit=False)
    calls = list[str]()
    listen(service.sessions, "after_commit", lambda _: calls.extend(service.harness.notes()))
    listen(service.sessions, "after_rollback", lambda _: calls.append("rolled back"))

    def work(session: Session, event: Received[Thing]) -> None:
        session.add(row := Note(event_id="", note="saved"))
        session.commit()
        session.rollback()
        session.close()
        calls.append(f"returned {row.note}")

    service.consume(service.consumer(work))
    assert calls == ["returned saved", "saved"]


def fail_to_read(session: Session) -> None:
    with suppress(DBAPIError):
        session.execute(text("SELECT missing_column"))


UNDONE: dict[str, Callable[[Session], object]] = {
    "object": lambda session: session.add(Note(event_id="", note="pending")),
    "statement": lambda session: write_effect(session, ""),
    "event": lambda session: Outbox().add(session, Event({}, type="note.saved"), to="notes"),
    "failed read": fail_to_read,
}


@on_main_drivers
@pytest.mark.parametrize(("step", "end"), [*((step, "rollback") for step in UNDONE), ("object", "close")])
def test_rollback_or_close_with_something_to_undo_fails_the_attempt(service: Service, step: str, end: str) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        save(session, "saved")
        UNDONE[step](session)
        getattr(session, end)()

    assert "PB-043" in run_until_dead(service, work)


@on_sync_servers
@on_each_database
def test_rollback_after_a_write_in_a_stored_function_fails_the_attempt(service: Service, database: Engine) -> None:
    write = "INSERT INTO conformance_effect (event_id, note) VALUES ('', 'hidden')"
    body = {
        "postgresql": f"LANGUAGE sql AS $$ {write} RETURNING 1 $$",
        "mysql": f"DETERMINISTIC BEGIN {write}; RETURN 1; END",
    }[database.name]
    with database.begin() as connection:
        connection.exec_driver_sql(f"CREATE FUNCTION write_note() RETURNS int {body}")

    def work(session: Session, event: Received[Thing]) -> None:
        save(session, "saved")
        session.execute(text("SELECT write_note()"))
        session.execute(text("SELECT lower('A')"))
        session.rollback()

    assert "PB-043" in run_until_dead(service, work)


@on_sync_drivers
def test_rollback_after_an_integrity_error_is_refused_and_the_savepoint_in_its_error_works(service: Service) -> None:
    statement = insert(unique_names).values(name="taken")

    def roll_back(session: Session, event: Received[Thing]) -> None:
        session.execute(statement)
        session.commit()
        try:
            session.execute(statement)
        except IntegrityError:
            session.rollback()

    def use_savepoint(session: Session, event: Received[Thing]) -> None:
        session.execute(statement)
        with suppress(IntegrityError), session.begin_nested():
            session.execute(statement)
        save(session, "continued")
        session.close()

    consumer = service.consume(service.consumer(roll_back))
    (dead,) = service.harness.dead_letters(consumer)
    assert "with session.begin_nested():" in dead.error
    service.harness.act(consumer, "replay", dead.event_id)
    service.consume(service.consumer(use_savepoint, name=consumer.name), 0)
    assert service.harness.notes() == ["continued"]


# Changes that are pending when the handler returns


@on_main_drivers
def test_pending_delete_is_written(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        save(session, "kept")
        session.delete(save(session, "deleted"))

    service.consume(service.consumer(work))
    assert service.harness.notes() == ["kept"]


@on_main_drivers
def test_savepoint_that_is_left_open_is_released(service: Service) -> None:
    service.consume(service.consumer(lambda session, _: (session.begin_nested(), write_effect(session, "", "kept"))))
    assert service.harness.notes() == ["kept"]


@on_main_drivers
def test_changes_of_a_flush_listener_are_written(service: Service) -> None:
    audit = [Note(event_id="", note="audit")]
    listen(service.session_class, "after_flush_postexec", lambda session, _: audit and session.add(audit.pop()))
    service.consume(service.consumer(lambda session, _: session.add(Note(event_id="", note="saved"))))
    assert service.harness.notes() == ["saved", "audit"]


@on_async_drivers
@pytest.mark.filterwarnings("ignore:.*never awaited")
def test_add_that_is_not_awaited_after_a_commit_fails_the_attempt(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions)

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        await session.commit()
        AsyncOutbox().add(session, Event({}, type="note.saved"), to="notes")

    (dead,) = service.harness.dead_letters(service.consume(consumer))
    assert "PB-026" in dead.error


@on_sync_drivers
def test_on_error_cannot_drop_an_event_whose_handler_replaces_a_refusal(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        try:
            session.execute(text("COMMIT"))
        except Exception as error:
            raise LookupError from error

    assert "PB-043" in run_until_dead(service, work, on_error={LookupError: "drop"})


@on_sync_drivers
def test_session_that_a_handler_has_kept_cannot_write_into_a_later_transaction(service: Service) -> None:
    sessions = list[Session]()

    def work(session: Session, event: Received[Thing]) -> None:
        if sessions:
            with pytest.raises(InvalidRequestError, match="permanently closed"):
                sessions[0].add(Note(event_id="", note="leaked"))
        sessions.append(session)

    assert service.consume(service.consumer(work, workers=1), 2).stats.applied == 2


# Listeners after the real commit or rollback


@on_main_drivers
def test_failed_commit_runs_the_rollback_listeners_instead_of_after_commit(service: Service) -> None:
    calls, failures = list[str](), list[Exception]()
    for name in ("after_commit", "after_rollback", "after_soft_rollback"):
        listen(service.session_class, name, lambda *_, name=name: calls.append(name))

    @listens_for(getattr(service.engine, "sync_engine", service.engine), "commit")
    def refuse_commit(connection: Any) -> None:
        if failures and failures[0].args == (connection,):
            raise failures.pop()

    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, str(event.attempt))
        if event.attempt == 1:
            failures.append(ValueError(session.connection()))

    service.consume(service.consumer(work))
    assert (service.harness.notes(), calls) == (["2"], ["after_rollback", "after_soft_rollback", "after_commit"])


@on_main_drivers
def test_writes_of_an_after_commit_listener_are_committed(service: Service) -> None:
    statement = insert(effect).values(event_id="", note="listener")
    listen(service.session_class, "after_commit", lambda session: session.get_bind().execute(statement))
    service.consume(service.consumer(lambda session, event: save(session, "saved")))
    assert service.harness.notes() == ["saved", "listener"]


@on_sync_drivers
def test_once_accepts_a_begin_block_and_runs_after_commit_listeners_after_the_real_commit(service: Service) -> None:
    handler, seen = OnceHandler(Inbox(unique("tasks")), save), list[list[str]]()
    listen(service.sessions, "after_commit", lambda _: seen.append(service.harness.notes()))
    with service.sessions() as session, handler.transaction(session, ["t-1"]):
        with session.begin():
            session.add(Note(event_id="", note="saved"))
        assert session.scalars(select(effect.c.note)).all() == ["saved"]
        session.close()
    assert seen == [["saved"]]
