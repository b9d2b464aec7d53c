"""Run the rules on Django's connections.

The history must include the statements before the first ``add``, so every process imports this module. It therefore
must not import SQLAlchemy.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django.apps import apps
from django.db import Error
from django.db.transaction import TransactionManagementError

from pillarbox.errors import TransactionAbortedError
from pillarbox.guards import rules
from pillarbox.guards.adding.still_open import was_rolled_back_by_server
from pillarbox.guards.history import After, History, WatchedConnection
from pillarbox.guards.private_django import find_block_owner
from pillarbox.guards.statement import read_statement
from pillarbox.support import faultpoints

if TYPE_CHECKING:
    from sqlalchemy import Engine

_MYSQL_STATUS_IN_TRANS: Final = 1


class BrokenAtomicError(TransactionAbortedError, TransactionManagementError):
    """The ``atomic`` block will be rolled back because of an earlier error."""


class _Watched(WatchedConnection):
    aborted_error = BrokenAtomicError

    def __init__(self, db: Any) -> None:
        super().__init__(db.vendor, "qmark" if db.vendor == "sqlite" else "format")
        self._db = db
        self.is_between_transactions = True

    @property
    def connection(self) -> Any:
        return self._db

    @property
    def driver(self) -> Any:
        return self._db.connection

    def find_engine(self) -> Engine | None:
        app: Any = apps.get_app_config("pillarbox")  # The Django integration creates the engines.
        return app.find_engine(self._db)  # type: ignore[no-any-return]

    def is_autocommit(self) -> bool:
        return bool(self._db.autocommit)

    def is_open(self) -> bool | None:
        if self.vendor == "postgresql":
            driver = self._db.connection  # In psycopg 3, `info` is slower than `pgconn`.
            return bool((getattr(driver, "pgconn", None) or driver.info).transaction_status)
        if self.vendor == "sqlite":
            return bool(self.driver.in_transaction)

        status = getattr(self.driver, "server_status", None)  # PyMySQL has it, and mysqlclient does not.
        return None if status is None else bool(status & _MYSQL_STATUS_IN_TRANS)

    def wrapping_errors(self, _sql: str) -> AbstractContextManager[object]:
        return self._db.wrap_database_errors  # type: ignore[no-any-return]


def is_atomic(db: Any) -> bool:
    """Return True inside an ``atomic`` block.

    The block that a TestCase opens does not count, because it does not exist in production.
    """
    return find_block_owner(db) == "application"


def can_commit_alone(db: Any) -> bool:
    """Return whether a new ``atomic`` block on this database would safely commit. This does not connect."""
    if db.connection is None:
        return bool(db.settings_dict["AUTOCOMMIT"])

    is_inherited = getattr(db, "pillarbox_pid", os.getpid()) != os.getpid()  # The parent process uses the same socket.
    is_in_test_case = db.in_atomic_block
    return (db.autocommit or is_in_test_case) and not is_inherited


def watch(db: Any) -> WatchedConnection:
    """Return the rules' view of a connection that has been opened. In a TestCase, each outer block is a transaction."""
    if not hasattr(db, "pillarbox_watched"):  # Another thread has connected before Django had loaded its apps.
        watch_connection(db)

    watched: _Watched = db.pillarbox_watched
    is_between_transactions = db.autocommit or (db.in_atomic_block and find_block_owner(db) == "test case")
    if is_between_transactions != watched.is_between_transactions:
        watched.history, watched.is_between_transactions = History(), is_between_transactions
    return watched


def watch_connection(connection: Any, **_: Any) -> None:
    """Django calls this each time that it connects. It replaces methods of this one object, not of its class."""
    db = connection
    db.pillarbox_pid = os.getpid()
    if not hasattr(db, "pillarbox_watched"):
        db.pillarbox_watched = _Watched(db)
        db.commit = partial(_commit, db, db.commit)  # Django has no hook before a commit.
        db.rollback = partial(_roll_back, db, db.rollback)
        db.make_cursor = partial(_make_cursor, db.make_cursor)
        db.make_debug_cursor = partial(_make_cursor, db.make_debug_cursor)

    db.pillarbox_watched.history = History()
    if _run_statement not in db.execute_wrappers:
        # Insert at the front, because execute_wrapper() removes the last item of this list when its block ends.
        db.execute_wrappers.insert(0, _run_statement)


def _run_statement(execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    watched = watch(context["connection"])
    statement = read_statement(sql if type(sql) is str else _as_text(sql, watched), watched.vendor, parameters)
    if watched.vendor == "mysql" and "cursorclass" in context["connection"].settings_dict["OPTIONS"]:
        statement = statement._replace(is_streamed=True)

    pending: list[After] = []
    try:
        rules.before_statement(watched, statement, pending)
        result = execute(sql, parameters, many, context)
        if pending:
            rules.after_statement(pending, None)
    except BaseException as error:
        watched.history.record_error(error, watched.vendor)
        rules.after_statement(pending, error)
        if watched.history.calls and watched.connection.in_atomic_block and was_rolled_back_by_server(watched):
            watched.connection.needs_rollback = True  # Django then refuses the next query, and not only the commit.
        raise

    return result


def _as_text(sql: Any, watched: WatchedConnection) -> object:
    """Django's cursors also take bytes, and the objects of psycopg's module ``sql``."""
    if hasattr(sql, "as_string"):
        with watched.wrapping_errors(""):
            return sql.as_string(watched.driver)
    return sql.decode(errors="replace") if isinstance(sql, bytes) else sql


def _commit(db: Any, commit: Callable[[], None]) -> None:
    if db.in_atomic_block or db.connection is None:  # Django refuses a commit inside a block.
        commit()
        return

    watched = watch(db)
    has_events = bool(watched.history.calls)
    try:
        rules.before_commit(watched)
    except BaseException:
        try:
            db.rollback()  # After most errors, atomic() would only turn autocommit back on, which commits on MySQL.
        except Error:
            db.close()  # The connection is broken, so the server rolls back.
        with db.wrap_database_errors:
            raise

    watched.history = History()
    commit()
    if has_events:
        faultpoints.reach("outbox.after-commit")


def _roll_back(db: Any, rollback: Callable[[], None]) -> None:
    rollback()
    db.pillarbox_watched.history = History()


def _make_cursor(make_cursor: Callable[[Any], Any], driver_cursor: Any) -> Any:
    """Also watch ``callproc()``. Django calls its execute wrappers only for ``execute()``."""
    cursor = make_cursor(driver_cursor)
    # A method of this cursor would form a reference cycle, and a cursor that nobody closes would then stay open.
    cursor.callproc = partial(_call_procedure, make_cursor, driver_cursor)
    return cursor


def _call_procedure(
    make_cursor: Callable[[Any], Any], driver_cursor: Any, procname: str, *args: Any, **kwargs: Any
) -> Any:
    cursor = make_cursor(driver_cursor)
    db = cursor.db
    sql = f"CALL {procname}()" if db.vendor == "mysql" else f"SELECT * FROM {procname}()"  # as in the drivers
    return _run_statement(lambda *_: cursor.callproc(procname, *args, **kwargs), sql, None, False, {"connection": db})
