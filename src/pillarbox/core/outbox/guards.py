"""Write events to the outbox, after checking that they will commit together with the caller's data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError, IntegrityError

from pillarbox.core.outbox.sql.insert import ConnectionExecutor, Executor, Row, insert_with, is_past
from pillarbox.core.outbox.tracking import TransactionState, get_transaction_state
from pillarbox.db import modes
from pillarbox.db.application.transaction_state import Driver, begins_implicitly, driver_of, is_autocommit
from pillarbox.db.dialects import dialect_of
from pillarbox.db.errors import ErrorKind, classify_error, server_message, translate_error
from pillarbox.db.inspection import check_id_allocation, check_schema
from pillarbox.db.naming import Naming
from pillarbox.errors import (
    InvalidEventError,
    NoTransactionError,
    PayloadTooLargeError,
    PillarboxError,
    SchemaMismatchError,
    TablesMissingError,
    TransactionAbortedError,
    TransactionTooLargeError,
    UnsafeSavepointError,
    UnsupportedWithDebeziumError,
)
from pillarbox.events.partitions import HASH_NAME
from pillarbox.support import faultpoints

_PACKET_TOO_LARGE = 1153  # MySQL's ER_NET_PACKET_TOO_LARGE


class Limits(NamedTuple):
    """The size limit for one payload, and the limits on the number and total size of one transaction's events."""

    max_payload_bytes: int
    max_events: int
    max_bytes: int

    def check(self, events: int, size: int) -> None:
        """Raise TransactionTooLargeError (PB-025) if this number of events, or their size in bytes, is too large."""
        if events > self.max_events:
            raise TransactionTooLargeError(
                f"This transaction would contain {events:,} events, the limit is {self.max_events:,}."
            )
        if size > self.max_bytes:
            raise TransactionTooLargeError(
                f"The events of this transaction would have {size:,} bytes, the limit is {self.max_bytes:,}."
            )


def total_size(rows: Sequence[Row]) -> int:
    """Return the size in bytes of the rows' payloads and headers."""
    return sum(len(row.message.payload) + len((row.message.headers or "").encode()) for row in rows)


class TableInfo(NamedTuple):
    """Information about an outbox's tables, read once per engine.

    Attributes:
        partitions: The outbox's number of partitions.
        is_utf8mb3: The connection uses MySQL's three-byte utf8, which can silently turn an emoji into ``????``.
        naming: The names of the outbox's tables.
    """

    partitions: int
    is_utf8mb3: bool
    naming: Naming


def inspect_tables(connection: Connection, naming: Naming) -> TableInfo:
    """Check that this release can write to the outbox's tables, and read their settings.

    Raises:
        TablesMissingError: The tables do not exist (PB-006).
        SchemaMismatchError: The tables have an unsupported version, hash function or mode (PB-007).
        UnorderedIdsError: The database does not allocate row IDs in order (PB-156).
    """
    check_schema(connection, naming=naming)
    naming = naming.with_schema(connection.dialect)
    check_id_allocation(connection, naming)
    sql = naming("SELECT partitions, hash_name, mode FROM pillarbox_meta WHERE singleton = 1")
    meta = connection.execute(text(sql)).one()
    if meta.hash_name != HASH_NAME or meta.mode not in modes.KNOWN:
        raise SchemaMismatchError(
            f"The outbox uses the hash {meta.hash_name!r} in mode {meta.mode!r}; this release writes "
            f"{HASH_NAME!r} in the modes {', '.join(sorted(modes.KNOWN))}."
        )
    return TableInfo(meta.partitions, _uses_utf8mb3(connection), naming)


def _uses_utf8mb3(connection: Connection) -> bool:
    if not dialect_of(connection).has_utf8mb3:
        return False
    return connection.exec_driver_sql("SELECT @@character_set_client").scalar_one() in ("utf8", "utf8mb3")


def write(
    connection: Connection, rows: Sequence[Row], tables: TableInfo, limits: Limits, *, may_be_due: bool = False
) -> None:
    """Insert the rows in the connection's transaction, or raise an error that explains why that is unsafe.

    Pass ``may_be_due`` if the rows' ``available_at`` may be in the past. If the database's clock confirms that it is,
    the rows are inserted without a delay.
    """
    if tables.is_utf8mb3:
        check_utf8mb3(rows)
    if not connection.in_transaction():
        # The first statement would begin the transaction anyway, but the checks below need its state before then.
        connection.begin()
    state, driver = get_transaction_state(connection), driver_of(connection)
    _check_transaction(connection, driver, state)
    size = total_size(rows)
    limits.check(len(state.event_ids) + len(rows), state.size + size)
    executor, was_in_transaction = ConnectionExecutor(connection, tables.naming), driver.in_transaction(connection)
    try:
        if may_be_due:
            rows = clear_expired_delay(executor, connection.dialect.name, rows)
        insert_with(executor, connection.dialect.name, rows)
    except UnsupportedWithDebeziumError:
        raise  # Nothing was inserted, so the transaction can continue.
    except BaseException as error:
        transaction_ended = (
            bool(was_in_transaction) and not connection.invalidated and not driver.in_transaction(connection)
        )
        state.partially_written = (
            state.partially_written or transaction_ended or _failure_breaks_transaction(connection, executor)
        )
        translated = _translate_error(error, connection)
        if translated is None:
            raise
        raise translated from error
    state.record_events([row.message.event_id for row in rows], size, tables.naming)


def write_plain(
    connection: Connection, rows: Sequence[Row], tables: TableInfo, limits: Limits, *, may_be_due: bool = False
) -> None:
    """Insert the rows like `write`, on a connection from ``PlainConnection.borrow``, which has checked the transaction.

    A driver does not report where a transaction begins, so the limits apply to each call.
    """
    if tables.is_utf8mb3:
        check_utf8mb3(rows)
    limits.check(len(rows), total_size(rows))
    executor = ConnectionExecutor(connection, tables.naming)
    try:
        if may_be_due:
            rows = clear_expired_delay(executor, connection.dialect.name, rows)
        insert_with(executor, connection.dialect.name, rows)
    except (DBAPIError, UnicodeEncodeError) as error:
        if (translated := _translate_error(error, connection)) is None:
            raise
        raise translated from error
    faultpoints.reach("outbox.before-commit")


def clear_expired_delay(executor: Executor, dialect_name: str, rows: Sequence[Row]) -> Sequence[Row]:
    """Remove the rows' delay if it has already expired according to the database's clock."""
    due = next((row.schedule.due for row in rows if row.schedule is not None), None)
    if due is None or not is_past(executor, dialect_name, due):
        return rows
    return [row._replace(schedule=None) for row in rows]


def _check_transaction(connection: Connection, driver: Driver, state: TransactionState) -> None:
    if is_autocommit(connection):
        raise NoTransactionError("The connection is in AUTOCOMMIT mode, so the event would be committed by itself.")
    if dialect_of(connection).driver_delays_begin and _has_unsafe_savepoint(connection, state):
        raise UnsafeSavepointError(
            "This session's SAVEPOINT is not inside a transaction, so releasing it would commit the event."
        )
    if state.rolled_back_by_server:
        raise TransactionAbortedError(
            "A deadlock has rolled this transaction back, and its error was caught. Your earlier writes may be lost.",
            fix="Roll back, and run the whole transaction again.",
        )
    if state.has_pending_events and driver.in_transaction(connection) is False:
        # find_error() continues this text with "ended the transaction".
        state.roll_back_and_mark_ended("A statement since the last add", connection)
    if (error := state.find_error()) is not None:
        raise error


def _has_unsafe_savepoint(connection: Connection, state: TransactionState) -> bool:
    """Return True if a SAVEPOINT was set before BEGIN, or may have been because tracking started too late to tell."""
    may_precede_begin = not state.tracked_from_begin and connection.in_nested_transaction()
    return state.unsafe_savepoint or (may_precede_begin and begins_implicitly(connection))


def _failure_breaks_transaction(connection: Connection, executor: ConnectionExecutor) -> bool:
    """Return True if the transaction must not commit after a failed ``add()``.

    PostgreSQL aborts the transaction, and a later COMMIT would silently roll back. MySQL and SQLite undo only the
    failed statement, so an event could be stored without the queue rows that make a relay publish it.
    """
    return dialect_of(connection).error_aborts_transaction or executor.insert_count > 0


def _is_duplicate_id(error: DBAPIError) -> bool:
    return isinstance(error, IntegrityError) and "event_id" in str(error.orig)


def check_utf8mb3(rows: Sequence[Row]) -> None:
    """Raise InvalidEventError (PB-010) if the rows contain text that MySQL's three-byte utf8 cannot represent."""
    for row in rows:
        for value in (*row.message, row.more_destinations):
            if isinstance(value, str) and value and max(value) > "\uffff":
                raise _charset_error(repr(value[:40]))


def _charset_error(detail: str) -> InvalidEventError:
    return InvalidEventError(
        f"The database connection's character set cannot represent a name, key or header of this event: {detail}.",
        fix="Add ?charset=utf8mb4 to the engine's URL (Django: \"charset\" in the database's OPTIONS; "
        "PyMySQL: the charset argument).",
    )


def _translate_error(error: BaseException, connection: Connection) -> PillarboxError | None:
    """Return the Pillarbox error for a failed write, or None to let the original error propagate.

    Deadlocks and lock timeouts remain SQLAlchemy errors, because the callers' retry logic looks for those.
    """
    if isinstance(error, UnicodeEncodeError):
        return _charset_error(str(error))
    if not isinstance(error, DBAPIError) or classify_error(error) is ErrorKind.LOCK_CONFLICT:
        return None
    if _is_duplicate_id(error):
        return InvalidEventError(
            "The outbox already contains an event with this id.", fix="Omit the ID, or use a new one."
        )
    if "_ready_partition" in str(error.orig):  # The start of the constraint's name depends on the table prefix.
        return SchemaMismatchError(
            "The number of partitions of this outbox changed after this process started.", fix="Restart the process."
        )
    if error.orig is not None and error.orig.args[:1] == (_PACKET_TOO_LARGE,):
        return PayloadTooLargeError(
            f"The server refuses a statement of this size: {server_message(error, connection.engine.url)}.",
            fix="Raise max_allowed_packet, or store the body elsewhere and send a reference.",
        )
    if classify_error(error) is ErrorKind.NO_TABLE:  # inspect_tables() found them, so they have disappeared since.
        return TablesMissingError(
            f"The outbox's tables can no longer be found: {server_message(error, connection.engine.url)}.",
            fix='If the search_path was changed, name their schema: Outbox(schema="public"). '
            "If they were dropped, run `pillarbox init`.",
        )
    return None if classify_error(error) is ErrorKind.UNKNOWN else translate_error(error, connection.engine.url)
