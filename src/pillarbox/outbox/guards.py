"""The write, behind its guards: each refuses what would store an event apart from its business row."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError, IntegrityError

from pillarbox.db import modes
from pillarbox.db.errors import ErrorKind, classify_error, server_message, translate_error
from pillarbox.db.inspection import check_id_allocation, check_schema
from pillarbox.db.naming import Naming
from pillarbox.db.transaction_state import Driver, begins_implicitly, driver_of, is_autocommit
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
)
from pillarbox.events.partitions import HASH_NAME
from pillarbox.outbox.sql.insert import ConnectionExecutor, Executor, Row, is_past
from pillarbox.outbox.sql.writer import Writer
from pillarbox.outbox.transaction_state import TENANT, Ledger, get_transaction_state

_PACKET_TOO_LARGE = 1153
_TENANTS = 10_000


class Limits(NamedTuple):
    """Bytes of one payload; events, and bytes of payloads and headers, of one transaction."""

    max_payload_bytes: int
    max_events: int
    max_bytes: int

    def check(self, events: int, size: int) -> None:
        """Refuse a transaction with so many events and bytes of them: TransactionTooLargeError (PB-025)."""
        if events > self.max_events:
            raise TransactionTooLargeError(
                f"This transaction would hold {events:,} events, the limit is {self.max_events:,}."
            )
        if size > self.max_bytes:
            raise TransactionTooLargeError(
                f"The events of this transaction would have {size:,} bytes, the limit is {self.max_bytes:,}."
            )


def size_of(rows: Sequence[Row]) -> int:
    """The bytes that count towards the limit."""
    return sum(len(row.message.payload) + len((row.message.headers or "").encode()) for row in rows)


class TableFacts(NamedTuple):
    """What is known of an engine once its tables were looked at.

    ``naming`` is that of the outbox that writes.
    ``narrow_text``: the connection speaks MySQL's three-byte utf8, which may silently turn an emoji into ``????``.
    ``writer_of`` a tenant, "" for none: each has a mode of its own.
    """

    partitions: int
    narrow_text: bool
    naming: Naming
    writer_of: Callable[[str], Writer]


def read_tables(connection: Connection, naming: Naming) -> TableFacts:
    """Check the tables, once for an engine: TablesMissingError (PB-006), SchemaMismatchError (PB-007), UnorderedIdsError (PB-156)."""
    check_schema(connection, naming=naming)
    naming = naming.on(connection.dialect)
    check_id_allocation(connection, naming)
    sql = naming("SELECT partitions, hash_name, mode FROM outbox_meta WHERE singleton = 1")
    found = connection.execute(text(sql)).one()
    if found.hash_name != HASH_NAME or found.mode not in modes.KNOWN:
        raise SchemaMismatchError(
            f"The outbox uses the hash {found.hash_name!r} in mode {found.mode!r}; this release writes "
            f"{HASH_NAME!r} in the modes {', '.join(sorted(modes.KNOWN))}."
        )
    dialect, first = connection.dialect.name, _tenant(connection, naming)

    @lru_cache(_TENANTS)
    def writer_of(tenant: str) -> Writer:
        return Writer(dialect, found.mode if tenant == first else modes.LOG)  # which it does not believe unasked

    return TableFacts(found.partitions, _has_narrow_text(connection), naming, writer_of)


def _tenant(connection: Connection, naming: Naming) -> str:
    return "" if naming.schema else connection.info.get(TENANT, "")


def _has_narrow_text(connection: Connection) -> bool:
    if connection.dialect.name not in ("mysql", "mariadb"):
        return False
    return connection.exec_driver_sql("SELECT @@character_set_client").scalar_one() in ("utf8", "utf8mb3")


def write(
    connection: Connection, rows: Sequence[Row], tables: TableFacts, limits: Limits, *, perhaps_past: bool = False
) -> None:
    """Insert the rows in the connection's transaction, or say why not.

    ``perhaps_past``: rows that are to go later may be due already, which the database's clock decides.
    """
    if tables.narrow_text:
        check_narrow(rows)
    if not connection.in_transaction():
        connection.begin()  # what the first statement would do: the ledger opens with the transaction
    ledger, driver = get_transaction_state(connection), driver_of(connection)
    _check_transaction(connection, driver, ledger)
    size = size_of(rows)
    limits.check(len(ledger.events) + len(rows), ledger.size + size)
    execute, begun = ConnectionExecutor(connection, tables.naming), driver.in_transaction(connection)
    tenant = _tenant(connection, tables.naming)
    try:
        if perhaps_past:
            rows = due_or_later(execute, connection.dialect.name, rows)
        mode = tables.writer_of(tenant).write(execute, rows, ledger.mode_of(tables.naming, tenant))
    except BaseException as error:
        lost = bool(begun) and not connection.invalidated and not driver.in_transaction(connection)
        ledger.torn = ledger.torn or lost or _is_broken(connection, execute)
        explained = _explained(error, connection)
        if explained is None:
            raise
        raise explained from error
    ledger.record([row.message.event_id for row in rows], size, tables.naming, mode, tenant)


def due_or_later(execute: Executor, dialect_name: str, rows: Sequence[Row]) -> Sequence[Row]:
    """Rows whose time has passed by the database's clock go at once."""
    due = next((row.later.due for row in rows if row.later is not None), None)
    if due is None or not is_past(execute, dialect_name, due):
        return rows
    return [row._replace(later=None) for row in rows]


def _check_transaction(connection: Connection, driver: Driver, ledger: Ledger) -> None:
    if is_autocommit(connection):
        raise NoTransactionError("The connection is in AUTOCOMMIT: the event would be committed alone, at once.")
    if connection.dialect.name == "sqlite" and _is_trapped(connection, ledger):
        raise UnsafeSavepointError(
            "The SAVEPOINT of this session is no part of a transaction: its release would commit the event."
        )
    if ledger.undone:
        raise TransactionAbortedError(
            "A deadlock has rolled this transaction back, and its error was swallowed: the event's rows may be gone.",
            fix="Roll back, and run the whole transaction again.",
        )
    if ledger.is_open and driver.in_transaction(connection) is False:
        ledger.end("A statement since the last add", connection)
    refusal = ledger.refusal()
    if refusal is not None:
        raise refusal


def _is_trapped(connection: Connection, ledger: Ledger) -> bool:
    """Where the begin was not seen, any SAVEPOINT may have come before it."""
    unseen = not ledger.watched_from_begin and connection.in_nested_transaction()
    return ledger.loose_savepoint or (unseen and begins_implicitly(connection))


def _is_broken(connection: Connection, execute: ConnectionExecutor) -> bool:
    """After a failed add. PostgreSQL gives up the transaction, and its COMMIT would roll back without a word. On MySQL
    and SQLite only the failed statement is undone, and the one before it stands."""
    return connection.dialect.name == "postgresql" or execute.statements > 0


def check_narrow(rows: Sequence[Row]) -> None:
    """InvalidEventError (PB-010) for text that three-byte utf8 cannot carry."""
    for row in rows:
        for text_of in (*row.message, row.more_destinations):
            if isinstance(text_of, str) and text_of and max(text_of) > "\uffff":
                raise _unspeakable(repr(text_of[:40]))


def _unspeakable(what: str) -> InvalidEventError:
    return InvalidEventError(
        f"The database connection's character set cannot carry a name, key or header of this event: {what}.",
        fix="Add ?charset=utf8mb4 to the engine's URL (Django: \"charset\" in the database's OPTIONS).",
    )


def _explained(error: BaseException, connection: Connection) -> PillarboxError | None:
    """Conflicts (deadlock, lock time-out) stay SQLAlchemy's own errors: callers' retries look for these."""
    if isinstance(error, UnicodeEncodeError):
        return _unspeakable(str(error))
    if not isinstance(error, DBAPIError) or classify_error(error) is ErrorKind.LOCK_CONFLICT:
        return None
    if isinstance(error, IntegrityError) and "event_id" in str(error.orig):
        return InvalidEventError(
            "The outbox already holds an event with this id.", fix="Leave the id out, or use a new one."
        )
    if "outbox_ready_partition" in str(error.orig):
        return SchemaMismatchError(
            "The number of partitions of this outbox was changed while this process runs.", fix="Restart it."
        )
    if error.orig is not None and error.orig.args[:1] == (_PACKET_TOO_LARGE,):
        return PayloadTooLargeError(
            f"The server refuses a statement of this size: {server_message(error, connection.engine.url)}.",
            fix="Raise max_allowed_packet, or send a reference.",
        )
    if classify_error(error) is ErrorKind.NO_TABLE:  # they were there when this engine was first used
        return TablesMissingError(
            f"The outbox's tables are no longer found: {server_message(error, connection.engine.url)}.",
            fix='If the search_path was changed, name their schema: Outbox(schema="public"). '
            "If they were dropped, run `pillarbox init`.",
        )
    return None if classify_error(error) is ErrorKind.UNKNOWN else translate_error(error, connection.engine.url)
