"""Wait for the tables that a migration changes, without stopping the application.

A request for a table's exclusive lock blocks every later query on that table, even before the lock is granted.
So this rule applies: **from its first request for a table's lock until it has released all such locks, a migration
waits for at most one second in total.** It then pauses, so that the blocked transactions can finish.

* PostgreSQL keeps locks until the transaction ends. So one statement with one timeout locks the tables of all parts.
  If the transaction has already locked any table, the migration polls with NOWAIT for the rest of that timeout, and
  then fails. Waiting could cause a deadlock, which PostgreSQL may resolve by aborting the application's transaction.
* MySQL releases the locks after each statement. So each statement has its own timeout and its own pause.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from pillarbox.db.errors import ErrorKind, classify_error, mysql_error_code, sqlstate_of
from pillarbox.db.migrations.scripts import find_used_names
from pillarbox.db.migrations.search_path import local_setting
from pillarbox.db.naming import naming_of
from pillarbox.errors import MigrationLockedError

SELECT_WAIT_MS: Final = (
    "SELECT LEAST(800, ceil(0.8 * CAST(setting AS int))) FROM pg_settings WHERE name = 'deadlock_timeout'"
)
"""Below ``deadlock_timeout``, so an attempt ends before PostgreSQL aborts an application's transaction."""

BLOCKS_WRITERS: Final = """SELECT count(*) > 0 FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
    AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')"""
"""A PostgreSQL query for whether this transaction has a table lock for which the application may be waiting."""

MYSQL_TIMEOUTS: Final = {"lock_wait_timeout": 1, "innodb_lock_wait_timeout": 1}
"""The shortest timeouts for table locks and row locks, in seconds. By default, DDL waits for up to a year."""

SELECT_TABLES: Final = """SELECT CAST(CAST(COALESCE(i.indrelid, c.oid) AS regclass) AS text)
    FROM unnest(CAST({names} AS text[])) WITH ORDINALITY AS used (name, number)
    JOIN pg_class c ON c.oid = to_regclass(used.name) AND c.relkind <> 'S'
    LEFT JOIN pg_index i ON i.indexrelid = c.oid
    GROUP BY 1 ORDER BY MIN(used.number)"""
"""A PostgreSQL query for those ``names`` that exist, in the given order. It replaces an index with its table."""

_PAUSE_SECONDS: Final = 0.8
_POLL_SECONDS: Final = 0.02
_QUERY_CANCELED: Final = "57014"
_DEADLINE_SETTING: Final = "pillarbox.lock_deadline"  # A local setting lasts exactly as long as the locks.
_MYSQL_ALREADY_APPLIED: Final = (1060, 1061, 1091)  # The column or index already exists, or was already dropped.


def read_deadline(connection: Connection) -> float | None:
    """Return the monotonic time until which this transaction may poll, or None if `install` has locked no table."""
    value = connection.scalar(text(f"SELECT current_setting('{_DEADLINE_SETTING}', true)"))
    return float(value) if value else None


def lock_postgres_tables(
    connection: Connection, names: Sequence[str], timeout: float, mode: str = "ACCESS EXCLUSIVE"
) -> None:
    """Lock those of the named tables that exist, until the transaction ends.

    Raises:
        MigrationLockedError: Other transactions used the tables for ``timeout`` seconds (PB-009).
    """
    query = text(SELECT_TABLES.format(names=":names"))
    tables = ", ".join(connection.scalars(query, {"names": list(names)}))
    if not tables:
        return

    wait_ms = int(connection.execute(text(SELECT_WAIT_MS)).scalar_one())
    if connection.scalar(text(BLOCKS_WRITERS)):
        deadline = read_deadline(connection) or time.monotonic() + wait_ms / 1000
        _poll_for_locks(connection, tables, mode, deadline)
        return

    def lock_all() -> None:
        # lock_timeout would start again for each table.
        with connection.begin_nested(), local_setting(connection, "statement_timeout", str(wait_ms)):
            _lock_tables(connection, tables, mode, time.monotonic() + wait_ms / 1000)

    _retry_lock_conflicts(lock_all, tables, timeout)


def _poll_for_locks(connection: Connection, tables: str, mode: str, deadline: float) -> None:
    def lock_all() -> None:
        with connection.begin_nested():
            _lock_tables(connection, tables, mode, deadline, "NOWAIT")

    while not _try_once(lock_all):
        if time.monotonic() > deadline:
            raise MigrationLockedError(
                f"Other transactions use {tables}. This migration cannot wait for them, because its transaction has "
                "already locked tables that the application may need.",
                fix="Try again, or give each call of install() its own transaction. In Alembic, give each call its own "
                "migration and set transaction_per_migration=True.",
            )

        time.sleep(_POLL_SECONDS)


def _lock_tables(connection: Connection, tables: str, mode: str, deadline: float, option: str = "") -> None:
    run_statement(connection, f"LOCK TABLE {tables} IN {mode} MODE {option}")
    run_statement(connection, f"SET LOCAL {_DEADLINE_SETTING} = '{deadline}'")


def run_mysql_statement(
    connection: Connection, statement: str, timeout: float, *, in_use: bool, tables: str = ""
) -> None:
    """Run and commit one statement of a migration. ``in_use`` is False while the tables are first created.

    ``tables`` is for the error, and defaults to those of Pillarbox's tables that the statement names.

    Raises:
        MigrationLockedError: Other transactions used the statement's table for ``timeout`` seconds (PB-009).
    """

    def run_and_commit() -> None:
        try:
            run_statement(connection, statement)
        except DBAPIError as error:
            if mysql_error_code(error) not in _MYSQL_ALREADY_APPLIED:
                raise
        finally:
            # Even a statement that timed out keeps its row locks until the transaction ends.
            if not connection.invalidated and not statement.startswith("CREATE"):
                run_statement(connection, "COMMIT")

    started = time.monotonic()
    naming = naming_of(connection)
    tables = tables or naming(", ".join(find_used_names([statement])))
    _retry_lock_conflicts(run_and_commit, tables, timeout)

    if in_use:  # Without a pause, an `add` that waited for this table would wait again for its next table.
        time.sleep(min(time.monotonic() - started, _PAUSE_SECONDS))


def run_statement(connection: Connection, statement: str) -> None:
    """Run SQL in which percent signs and colons are not placeholders."""
    connection.exec_driver_sql(statement, execution_options={"no_parameters": True})


def _retry_lock_conflicts(attempt: Callable[[], None], tables: str, timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while not _try_once(attempt):
        if time.monotonic() > deadline:
            raise tables_in_use_error(tables, timeout)
        time.sleep(_PAUSE_SECONDS)


def _try_once(attempt: Callable[[], None]) -> bool:
    """Return False if the attempt did not get its locks in time."""
    try:
        attempt()
    except DBAPIError as error:
        if classify_error(error) is ErrorKind.LOCK_CONFLICT or sqlstate_of(error.orig) == _QUERY_CANCELED:
            return False
        raise
    return True


def tables_in_use_error(tables: str, timeout: float) -> MigrationLockedError:
    return MigrationLockedError(
        f"Transactions that use {tables or 'the tables'} have been open for more than {timeout:g} s.",
        fix="Run the command again when no long transaction is open.",
    )
