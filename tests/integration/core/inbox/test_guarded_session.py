"""Sequences of calls on a handler's session. An attempt either keeps all committed writes, or it fails.

These rules do not depend on the database. ``test_deferred_commit.py`` runs the usual calls on each driver.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any

import pytest
from sqlalchemy import Connection, select, text
from sqlalchemy.event import listen
from sqlalchemy.exc import DBAPIError, IntegrityError, NoResultFound
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import FlushError

from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox.errors import HandlerEndedTransactionError
from pillarbox.guards.handling.deferred_commit import DeferredCommit
from pillarbox.guards.handling.transaction_guard import TransactionGuard
from pillarbox_lab.conformance.consumer_harness import effect, write_effect
from tests.support.consumer.notes import Note
from tests.support.databases.savepoints import (
    IN_RELEASED_SAVEPOINTS,
    Place,
    roll_back_nested_savepoints,
    run_at_each_depth,
    with_each_nesting,
)

Step = Callable[[Session], object]


@pytest.fixture
def connection() -> Iterator[Connection]:
    engine = sqlite_engine("sqlite://")
    with engine.connect() as connection:
        effect.create(connection)
        connection.exec_driver_sql("CREATE TABLE pillarbox_event (id)")
        connection.commit()

        connection.begin()
        yield connection

    engine.dispose()


@pytest.fixture
def session(connection: Connection) -> Session:
    return Session(connection, join_transaction_mode="rollback_only")


@contextmanager
def run_handler(session: Session) -> Iterator[None]:
    """Surround the block as a consumer surrounds a handler, and commit."""
    connection: Any = session.bind
    session.begin()
    guard = TransactionGuard(connection)
    commit = DeferredCommit(session, guard, "handle")
    try:
        with guard.protect("handle"), commit:
            yield
    except Exception:
        connection.rollback()
        commit.end(committed=False)
        raise

    connection.commit()
    commit.end(committed=True)


@contextmanager
def run_refused_handler(session: Session, message: str = "rolled back") -> Iterator[None]:
    with pytest.raises(HandlerEndedTransactionError, match=message), run_handler(session):
        yield


def read_notes(connection: Connection) -> list[str]:
    return list(connection.scalars(select(effect.c.note).order_by(effect.c.seq)))


def add(session: Session, note: str = "added") -> None:
    session.add(Note(event_id="", note=note))


def write(session: Session) -> None:
    write_effect(session, "", "written")


def write_event(session: Session) -> None:
    """Write a row that is not business data, so that it needs no further commit of the session."""
    session.execute(text("INSERT INTO pillarbox_event VALUES (1)"))


def read(session: Session) -> None:
    session.execute(text("SELECT 1"))


def fail_to_read(session: Session) -> None:
    with suppress(DBAPIError):
        session.execute(text("SELECT missing_column"))


# The guard alone


@pytest.mark.parametrize("ending", ["returns", "raises another error", "is refused again"])
def test_first_refusal_fails_its_own_handler_and_not_the_next_one(connection: Connection, ending: str) -> None:
    def handle() -> None:
        with suppress(HandlerEndedTransactionError):
            connection.exec_driver_sql("COMMIT")
        if ending == "raises another error":
            raise LookupError
        if ending == "is refused again":
            connection.exec_driver_sql("ROLLBACK")

    guard = TransactionGuard(connection)
    with pytest.raises(HandlerEndedTransactionError, match="COMMIT"), guard.protect("first"):
        handle()

    with guard.protect("second"):
        connection.commit()

    assert connection.in_transaction()
    connection.commit()
    assert not connection.in_transaction()


@pytest.mark.parametrize("call", ["statement", "connection", "transaction"])
@pytest.mark.parametrize("depth", [1, 2])
def test_commit_inside_a_savepoint_fails_the_handler_although_the_savepoint_rolls_back(
    connection: Connection, call: str, depth: int
) -> None:
    transaction: Any = connection.get_transaction()
    commits: dict[str, Callable[[], object]] = {
        "statement": lambda: connection.exec_driver_sql("COMMIT"),
        "connection": lambda: connection.commit(),
        "transaction": transaction.commit,
    }

    def handle() -> None:
        savepoints = [connection.begin_nested() for _ in range(depth)]
        with suppress(HandlerEndedTransactionError):
            commits[call]()
        for savepoint in reversed(savepoints):
            savepoint.close()

    with (
        pytest.raises(HandlerEndedTransactionError, match=r"commit|COMMIT"),
        TransactionGuard(connection).protect("only"),
    ):
        handle()


@pytest.mark.parametrize("protects_a_savepoint", [False, True])
def test_commit_is_refused_in_an_outer_savepoint_whose_inner_ones_have_ended(
    connection: Connection, protects_a_savepoint: bool
) -> None:
    if protects_a_savepoint:
        connection.begin_nested()

    guard = TransactionGuard(connection)
    with guard.protect("ends all its savepoints"):
        roll_back_nested_savepoints(connection)
        connection.commit()

    def handle() -> None:
        connection.begin_nested()
        roll_back_nested_savepoints(connection)
        connection.commit()

    with pytest.raises(HandlerEndedTransactionError, match="inside a savepoint"), guard.protect("leaves one open"):
        handle()


def test_guard_protects_each_later_transaction_of_its_connection(connection: Connection) -> None:
    guard = TransactionGuard(connection)
    with guard.protect("first"):
        pass
    connection.commit()

    transaction = connection.begin()
    with guard.protect("second"):
        connection.commit()
    with pytest.raises(HandlerEndedTransactionError, match="tried to commit"), guard.protect("third"):
        transaction.commit()

    assert guard.left_open


def test_rollback_fails_a_handler_that_returns_normally(connection: Connection) -> None:
    with pytest.raises(HandlerEndedTransactionError, match="rolled back"), TransactionGuard(connection).protect("only"):
        connection.rollback()


def test_statement_that_bypasses_sqlalchemy_is_counted(connection: Connection) -> None:
    guard = TransactionGuard(connection)
    with guard.protect("fails"), suppress(ValueError):
        guard.run_statement(int, "not a number")
    assert guard.has_unfinished_statement

    with guard.protect("succeeds"):
        guard.run_statement(int, "1")
    assert not guard.has_unfinished_statement


# rollback() and close()

UNDONE: dict[str, list[Step]] = {
    "an object without any statement": [add],
    "an event without a commit": [write_event],
    "a write before a read": [Session.commit, write, read],
    "an event before a read": [Session.commit, write_event, read],
    "a failed read before a read": [Session.commit, fail_to_read, read],
    "an event after a harmless rollback": [Session.commit, Session.rollback, write_event],
    "an event after a second commit": [Session.commit, Session.commit, write_event],
    "a savepoint": [Session.commit, Session.begin_nested],
    "a savepoint whose inner ones have ended": [Session.commit, Session.begin_nested, roll_back_nested_savepoints],
    "a savepoint of the connection": [Session.commit, lambda session: session.connection().begin_nested()],
}


@pytest.mark.parametrize("end", ["rollback", "close"])
@pytest.mark.parametrize("steps", UNDONE)
def test_rollback_or_close_with_something_to_undo_fails_the_attempt(session: Session, steps: str, end: str) -> None:
    with run_refused_handler(session):
        for step in UNDONE[steps]:
            step(session)
        getattr(session, end)()


@pytest.mark.parametrize("end", ["rollback", "close"])
@pytest.mark.parametrize("step", [write, write_event, fail_to_read])
@pytest.mark.parametrize("place", IN_RELEASED_SAVEPOINTS)
def test_rollback_or_close_that_would_undo_a_released_savepoint_fails_the_attempt(
    session: Session, place: Place, step: Step, end: str
) -> None:
    with run_refused_handler(session):
        session.commit()
        with place(session):
            step(session)
        getattr(session, end)()


@pytest.mark.parametrize("step", [write, add, Session.commit, Session.begin_nested, lambda session: session.begin()])
def test_use_of_the_session_after_a_rollback_is_reported_as_that_rollback(session: Session, step: Step) -> None:
    """``on_error`` could drop the event because of any other error."""
    with run_refused_handler(session, "rolled back"):
        add(session)
        session.rollback()
        step(session)
        pytest.fail("The handler must not continue.")


def test_handlers_own_error_from_sqlalchemy_survives_its_rollback(session: Session) -> None:
    def handle() -> None:
        session.rollback()
        raise NoResultFound

    with pytest.raises(NoResultFound), run_handler(session):
        handle()


def test_attempt_fails_if_an_overridden_commit_hides_a_rollback(connection: Connection) -> None:
    class ForgivingSession(Session):
        def commit(self) -> None:
            self.rollback()

    session = ForgivingSession(connection)
    with run_refused_handler(session):
        add(session)


# begin()


def test_rollback_after_begin_keeps_everything_that_was_committed(session: Session, connection: Connection) -> None:
    with run_handler(session):
        transaction = session.begin()
        add(session, "without a block")
        transaction.commit()
        session.rollback()

        with session.begin():
            session.commit()
            add(session, "after a commit in the block")
        session.rollback()

        with session.begin():
            write_event(session)
        session.rollback()

    assert read_notes(connection) == ["without a block", "after a commit in the block"]


def test_caught_error_in_the_commit_of_a_begin_block_fails_the_attempt(session: Session) -> None:
    listen(session, "before_commit", lambda _: 1 / 0, once=True)

    with run_refused_handler(session), suppress(ZeroDivisionError), session.begin():
        write(session)


def test_begin_block_that_has_caught_the_error_of_a_flush_does_not_end_normally(session: Session) -> None:
    with run_refused_handler(session):
        with session.begin(), suppress(IntegrityError):
            session.add(Note(event_id=None))
            session.flush()
        pytest.fail("The handler must not continue.")


# Changes that are pending when the handler returns


@with_each_nesting
def test_exactly_the_objects_that_nested_savepoints_keep_are_committed(
    session: Session, connection: Connection, endings: tuple[str, ...]
) -> None:
    numbers = count()

    def add_next_note() -> str:
        note = str(next(numbers))
        add(session, note)
        return note

    with run_handler(session):
        session.commit()
        kept_notes = run_at_each_depth(session, endings, add_next_note)

    assert read_notes(connection) == kept_notes


def test_begin_is_refused_in_an_outer_savepoint_whose_inner_ones_have_ended(session: Session) -> None:
    with run_refused_handler(session, "inside a savepoint"):
        session.begin_nested()
        roll_back_nested_savepoints(session)
        session.begin()


def test_all_open_savepoints_are_released(session: Session, connection: Connection) -> None:
    with run_handler(session):
        session.commit()
        for note in ("outer", "inner"):
            session.begin_nested()
            add(session, note)

    assert read_notes(connection) == ["outer", "inner"]


def test_changes_that_an_overridden_commit_makes_last_are_written(connection: Connection) -> None:
    class AuditedSession(Session):
        def commit(self) -> None:
            super().commit()
            add(self, "audit")

    session = AuditedSession(connection, join_transaction_mode="rollback_only")
    with run_handler(session):
        add(session)

    assert read_notes(connection) == ["added", "audit"]


def write_in_a_savepoint(session: Session) -> None:
    with session.connection().begin_nested():  # A savepoint of the session would run the listener by itself.
        write(session)
        roll_back_nested_savepoints(session.connection())


@pytest.mark.parametrize(
    ("steps", "commits"),
    [([], 1), ([write, read], 2), ([write_in_a_savepoint], 2), ([write, Session.commit, read], 2), ([write_event], 1)],
)
def test_before_commit_listener_runs_again_only_for_business_data_after_the_last_commit(
    session: Session, connection: Connection, steps: list[Step], commits: int
) -> None:
    listen(session, "before_commit", lambda _: write_effect(session, "", "audit"))

    with run_handler(session):
        session.commit()
        for step in steps:
            step(session)

    assert read_notes(connection).count("audit") == commits


def test_flush_listener_that_never_stops_making_changes_fails_the_attempt(session: Session) -> None:
    listen(session, "after_flush_postexec", lambda *_: add(session))

    with pytest.raises(FlushError), run_handler(session):
        add(session)


# Listeners


@pytest.mark.parametrize("cause", ["error", "rollback", "flush"])
def test_rollback_listeners_run_once(session: Session, cause: str) -> None:
    calls = list[str]()
    for name in ("after_commit", "after_rollback", "after_soft_rollback"):
        listen(session, name, lambda *_, name=name: calls.append(name))

    with suppress(LookupError, IntegrityError), run_handler(session):
        write(session)
        if cause == "rollback":
            session.rollback()
        elif cause == "flush":
            session.add(Note(event_id=None))
            session.flush()
        raise LookupError

    soft_rollbacks = 2 if cause == "flush" else 1  # As in a request, a failed flush has one of its own.
    assert calls == ["after_rollback"] + ["after_soft_rollback"] * soft_rollbacks


@pytest.mark.parametrize(
    "changes", [["note"], {"note"}, {"note": 1}, deque(["note"])], ids=["list", "set", "dict", "deque"]
)
@pytest.mark.parametrize("place", ["info", "attribute"])
def test_savepoint_is_refused_while_an_after_commit_listener_has_changes_waiting(
    session: Session, place: str, changes: object
) -> None:
    storage = session.info if place == "info" else vars(session)
    storage["changes"] = type(changes)()
    listen(session, "after_flush", lambda *_: storage.update(changes=changes))
    listen(session, "after_commit", lambda _: storage.pop("changes", None))

    with run_refused_handler(session, "lose or repeat"):
        add(session)
        session.commit()
        session.begin_nested()


def test_write_after_a_commit_is_refused_if_a_listener_would_replace_its_collected_changes(session: Session) -> None:
    listen(session, "before_commit", lambda _: session.info.update(new=list(session.new)))
    listen(session, "after_commit", lambda _: session.info.pop("new"))

    with run_refused_handler(session, "lose or repeat"):
        add(session)
        session.commit()
        add(session)


@pytest.mark.parametrize("ending", [Session.commit, Session.flush])
def test_write_after_a_commit_is_refused_if_listeners_would_miss_its_values(session: Session, ending: Step) -> None:
    listen(session, "after_commit", lambda _: None)

    def commit_and_write() -> None:
        add(session, "first")
        session.commit()
        add(session, "second")
        ending(session)

    with pytest.raises(HandlerEndedTransactionError, match="only the final values"), run_handler(session):
        commit_and_write()


def test_second_commit_without_a_write_is_allowed_with_listeners(session: Session) -> None:
    calls = list[Session]()
    listen(session, "after_commit", calls.append)

    with run_handler(session):
        add(session)
        session.commit()
        session.commit()

    assert calls == [session]


def test_second_commit_is_allowed_if_no_listener_runs_after_a_commit(session: Session, connection: Connection) -> None:
    listen(session, "before_commit", lambda _: session.info.update(new=list(session.new)))

    with run_handler(session):
        for note in ("first", "second"):
            add(session, note)
            session.commit()

    assert read_notes(connection) == ["first", "second"]


def test_single_value_in_info_does_not_count_as_collected_changes(session: Session, connection: Connection) -> None:
    listen(session, "after_transaction_end", lambda *_: None)

    with run_handler(session):
        session.info["tenant"] = "north"
        session.commit()
        with session.begin_nested():
            add(session)

    assert read_notes(connection) == ["added"]
