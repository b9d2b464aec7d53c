"""Insert events in the caller's SQLAlchemy or plain transaction. ``guards/rules.py`` lists the checks."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection, TwoPhaseTransaction
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError

from pillarbox.core.outbox import ordering
from pillarbox.core.outbox.drafts import SizeLimits, check_add, total_size
from pillarbox.core.outbox.sql.insert import ConnectionExecutor, Inserted, Row, insert_with, refuse_xa_under_debezium
from pillarbox.core.outbox.sql.tables import TableInfo, translate_insert_error
from pillarbox.db.dialects import dialect_of
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.notify import disable_notify_if_two_phase
from pillarbox.errors import UnsupportedWithDebeziumError
from pillarbox.guards.history import AddCall, WatchedConnection
from pillarbox.guards.watch_sqlalchemy import watch
from pillarbox.support import faultpoints


def write(
    connection: Connection, rows: Sequence[Row], tables: TableInfo, limits: SizeLimits, may_be_due: bool
) -> WatchedConnection:
    """Insert the rows in a SQLAlchemy connection's transaction, or raise an error that explains why that is unsafe.

    `insert_with` explains ``may_be_due``.
    """
    disable_notify_if_two_phase(connection)
    tables.check_text(rows)
    if not connection.in_transaction():
        # The first statement would begin the transaction anyway, but the checks need its history before then.
        connection.begin()

    watched = watch(connection)
    totals = check_add(watched, rows, limits)
    ordering.record_add(watched, tables, rows, _insert(watched, connection, tables, rows, may_be_due), totals)
    return watched


def _insert(
    watched: WatchedConnection, connection: Connection, tables: TableInfo, rows: Sequence[Row], may_be_due: bool
) -> Inserted:
    executor = ConnectionExecutor(connection, tables.naming)
    always_aborts = dialect_of(watched.vendor).error_aborts_transaction
    was_open = not always_aborts and watched.is_open()
    try:
        if watched.vendor == "mysql" and isinstance(connection.get_transaction(), TwoPhaseTransaction):
            refuse_xa_under_debezium(executor)
        return insert_with(executor, connection.dialect.name, rows, may_be_due=may_be_due)
    except UnsupportedWithDebeziumError:
        raise  # Nothing was inserted, so the transaction can continue.
    except BaseException as error:
        # PostgreSQL aborts the transaction, and a later COMMIT would silently roll back. MySQL and SQLite undo only the
        # failed statement, so an event could be stored without the queue rows that make a relay publish it.
        has_ended = was_open and not connection.invalidated and not watched.is_open()
        if has_ended or always_aborts or executor.insert_count > 0:
            watched.history.calls.append(AddCall(number=watched.history.count, has_failed=True))

        translated = translate_insert_error(error, connection)
        if translated is None:
            raise
        raise translated from error


def write_plain(
    connection: Connection, rows: Sequence[Row], tables: TableInfo, limits: SizeLimits, may_be_due: bool
) -> None:
    """Insert the rows like `write`, on a connection from ``PlainConnection.borrow``, which has checked the transaction.

    A driver does not report where a transaction begins, so the limits apply to each call.
    """
    tables.check_text(rows)
    limits.check(events=len(rows), size=total_size(rows))

    executor = ConnectionExecutor(connection, tables.naming)
    try:
        insert_with(executor, connection.dialect.name, rows, may_be_due=may_be_due)
    except (DBAPIError, UnicodeEncodeError) as error:
        translated = translate_insert_error(error, connection)
        if translated is None:
            raise
        raise translated from error

    faultpoints.reach("outbox.before-commit")


def disconnect_if_read_only(context: ExceptionContext) -> None:
    """After a failover, the pool is full of working connections to a server that no longer accepts writes."""
    if classify_error(context.original_exception) is ErrorKind.READ_ONLY:
        context.is_disconnect = True
