"""How a builder's transactions begin, so that they never make the application or a migration fail."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Final, Literal

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, dialect_of
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.migrations.table_locks import run_statement
from pillarbox.db.naming import Naming
from pillarbox.db.raw_sql import execute, fetch_without_listeners, placeholders
from pillarbox.errors import AccessDeniedError, MigrationLockedError

Access = Literal["read", "write", "lock"]
"""What a transaction will do. The last one takes the lock of a publication."""

IDLE_SECONDS: int = 60
"""After this long without a statement, the server disconnects a frozen builder, which frees its publication."""

_WRITTEN_TABLES: Final = "pillarbox_marker, pillarbox_ledger, pillarbox_event, pillarbox_ready"

# LOCK TABLE refuses a materialized view, a foreign table, and privileges that cover only some columns.
_SELECT_TABLES: Final = """
    SELECT name, relkind IN ('r', 'p', 'v') AND has_table_privilege(oid, 'SELECT'), row_security_active(oid),
    quote_ident(current_user)
    FROM unnest(CAST(ARRAY[{}] AS text[])) AS name JOIN pg_class ON oid = to_regclass(name)
"""


@contextmanager
def run_transaction(
    connection: Connection, begin: Callable[[], AbstractContextManager[object]], access: Access
) -> Iterator[None]:
    """Run the block in the transaction that ``begin`` opens, at READ COMMITTED.

    At this level, each read sees what the previous builder saw, although the lock is taken inside the transaction.
    No read locks a row or takes part in a serialization failure, whatever the application's own level is.
    """
    dialect = dialect_of(connection)
    if dialect is SQLITE:
        with nullcontext() if access == "read" else begin():  # Beginning may take the database's only write lock.
            yield
        return

    will_lock = access == "lock"
    with _limit_idle_time(connection) if will_lock and dialect is MYSQL else nullcontext(), begin():
        run_statement(connection, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        if will_lock and dialect is POSTGRES:  # A bitmap scan would read all markers to find the first ones.
            timeout = f"set_config('idle_in_transaction_session_timeout', '{IDLE_SECONDS}s', true)"
            run_statement(connection, f"SELECT {timeout}, set_config('enable_bitmapscan', 'off', true)")
        yield


@contextmanager
def _limit_idle_time(connection: Connection) -> Iterator[None]:
    """MySQL has this limit only for a whole session, and the application may use the connection next."""
    ((previous,),) = fetch_without_listeners(connection, "SELECT @@wait_timeout", ())
    fetch_without_listeners(connection, f"SET SESSION wait_timeout = {min(previous, IDLE_SECONDS):d}", ())
    try:
        yield
    finally:
        if not connection.invalidated:
            with suppress(DBAPIError):  # Only a lost connection fails here. It has no setting left to restore.
                fetch_without_listeners(connection, f"SET SESSION wait_timeout = {previous:d}", ())


def lock_tables(connection: Connection, naming: Naming, read_tables: Collection[str], *, will_write: bool) -> None:
    """On PostgreSQL, lock all tables of a batch without waiting, or raise PB-009.

    Otherwise the builder could hold one table while it waits for another, and the server might end that deadlock by
    aborting a migration. MySQL always aborts the builder.

    Raises:
        AccessDeniedError: Row-level security applies, so a hidden row would count as deleted (PB-008).
    """
    if dialect_of(connection) is not POSTGRES:
        return

    lockable = []
    sql = _SELECT_TABLES.format(placeholders(read_tables))
    for table, can_lock, hides_rows, user in execute(connection, sql, *read_tables).all():
        if hides_rows:
            raise AccessDeniedError(
                f"No events are built, because row-level security can hide rows of {table} from the user {user}.",
                fix=f"Give the relay a user of its own, and run `ALTER ROLE {user} BYPASSRLS` with that user's name.",
            )
        if can_lock:
            lockable.append(table)

    try:
        if lockable:
            run_statement(connection, f"LOCK TABLE {', '.join(lockable)} IN ACCESS SHARE MODE NOWAIT")
        if will_write:
            run_statement(connection, naming(f"LOCK TABLE {_WRITTEN_TABLES} IN ROW EXCLUSIVE MODE NOWAIT"))
    except DBAPIError as error:
        if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
            raise
        message = f"No events are built while a migration locks their tables: {error.orig}"
        raise MigrationLockedError(message, fix="Run the command again after that migration.") from error
