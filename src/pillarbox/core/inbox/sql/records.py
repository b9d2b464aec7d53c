"""The SQL that records that a consumer has applied an event. The inbox's primary key detects duplicates.

Around a handler, the record is written in two steps: `start_records` inserts it *unfinished*, with ``applied_at`` NULL,
and `finish_records` sets the time. An unfinished record never counts as applied. `insert_records` needs only one step.

==========  ===========================================  =========================================================
database    one record                                   many records
==========  ===========================================  =========================================================
PostgreSQL  INSERT … ON CONFLICT DO NOTHING RETURNING    the same, with the IDs in one array
MySQL       INSERT, and catch the duplicate key error    one INSERT; on a duplicate, SELECT existing IDs and retry
SQLite      INSERT, and catch the duplicate key error    INSERT … ON CONFLICT DO NOTHING RETURNING
==========  ===========================================  =========================================================

No separate query checks for the record first. On MySQL, ``SELECT … FOR UPDATE`` of a missing key gives two sessions the
same gap lock, and their inserts then deadlock. The row count of an upsert cannot detect a duplicate either: SQLAlchemy
enables MySQL's CLIENT_FOUND_ROWS flag, so an existing row is counted too.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, IntegrityError

from pillarbox.db.connections.round_trips import CombinedStatements, find_combined_statements
from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, Dialect, dialect_of, is_mariadb
from pillarbox.db.drivers.private_sqlalchemy import get_engine_isolation_level
from pillarbox.db.errors import ErrorKind, classify_error, sqlstate_of
from pillarbox.db.raw_sql import (
    array_literal,
    chunked,
    execute,
    fetch,
    fetch_without_listeners,
    one_line,
    placeholders,
    with_paramstyle,
)
from pillarbox.errors import HandlerEndedTransactionError, InvalidEventError

ROWS_PER_STATEMENT: Final = 400
"""With two parameters for each row, this stays below the 999 parameters of older SQLite versions."""

INBOX_TABLE: Final = "pillarbox_inbox_event"

QUALIFY_KEY: Final = "pillarbox.qualify_inbox_tables"
"""In the ``info`` of a consumer's connection, the function that adds the inbox's schema to a statement."""

_IN_FAILED_TRANSACTION: Final = "25P02"  # PostgreSQL's SQLSTATE
_IN_READ_ONLY_TRANSACTION: Final = "25006"
_INVALID_TEXT: Final = "22P02"
_NO_HASHES: Final = (-1, -1)  # No hold has a negative hash.

_ROLLED_BACK: Final = "The transaction was rolled back while a handler ran, for example after an error that it caught."
_NOT_STARTED: Final = "pillarbox: a handler has ended its transaction"

# An upsert always searches the primary key. The server would keep scanning the table for a prepared UPDATE that it had
# planned while the inbox was empty. Unless the record was unfinished, the cast fails on purpose, and so stops a COMMIT
# in the same message.
_FINISH_ON_POSTGRES: Final = one_line(f"""
    INSERT INTO {{table}} AS e (consumer, event_id) {{rows}}
    ON CONFLICT (consumer, event_id) DO UPDATE
    SET applied_at = CASE WHEN e.applied_at IS NULL THEN clock_timestamp() END
    RETURNING CAST(CASE WHEN applied_at IS NULL THEN '{_NOT_STARTED}' END AS int)
""")
_FINISH_ONE_ON_POSTGRES: Final = _FINISH_ON_POSTGRES.format(table=INBOX_TABLE, rows="VALUES (?, ?)")
_FIND_ONE_APPLIED: Final = f"SELECT FROM {INBOX_TABLE} WHERE consumer = ? AND event_id = ? AND applied_at IS NOT NULL"

_MARIADB_START_RECORD: Final = one_line("""
    /*M!100102 SET STATEMENT innodb_lock_wait_timeout = 1 FOR */
    INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
    VALUES (?, ?, NULL)
""")


def insert_record(connection: Connection, consumer: str, event_id: str) -> bool:
    """Insert an inbox record in the connection's transaction. Return False if it already exists.

    If another transaction has inserted the same record, this waits for it to commit or roll back. Only a conflict on
    the inbox's primary key counts as a duplicate; every other error propagates.
    """
    _check_no_trailing_space(consumer, (event_id,))
    return _INSERTERS[dialect_of(connection)].insert(connection, consumer, event_id)


def insert_records(connection: Connection, consumer: str, event_ids: Iterable[str]) -> set[str]:
    """Insert many inbox records as ``insert_record`` does, and return the IDs that were new.

    The IDs are inserted in sorted order, so that two consumers with the same events wait instead of deadlocking.
    """
    ids = sorted(set(event_ids))
    _check_no_trailing_space(consumer, ids)
    return _INSERTERS[dialect_of(connection)].insert_many(connection, consumer, ids)


def start_records(connection: Connection, consumer: str, event_ids: Iterable[str]) -> set[str]:
    """Insert inbox records as ``insert_records`` does, but leave them unfinished."""
    ids = sorted(set(event_ids))
    _check_no_trailing_space(consumer, ids)
    return _UNFINISHED_INSERTERS[dialect_of(connection)].insert_many(connection, consumer, ids)


def start_records_with_lock_timeout(
    connection: Connection,
    consumer: str,
    event_ids: Sequence[str],
    idle_timeout: float,
    unless_held: Sequence[int] = (),
) -> set[str]:
    """Insert unfinished records as ``start_records`` does, but raise a lock error instead of waiting for long.

    Another transaction may have locked the same record. If its process is frozen or its host is unreachable, the lock
    stays until the server ends that transaction. The INSERT itself limits the wait, so no extra round trip is needed.
    On MySQL 8, the limit adds about 0.1 ms to the INSERT. The wait depends on the database:

    * PostgreSQL waits for one second. The server also ends this transaction after ``idle_timeout`` idle seconds.
    * MySQL 8 does not wait, and MariaDB waits for one second.
    * MySQL 5.7, and batches on MySQL and MariaDB, wait for ``innodb_lock_wait_timeout`` (50 seconds by default).

    ``unless_held`` has two hashes for each event: of its ID, and of its ordering key. If any of them has a row in
    ``pillarbox_inbox_hold``, nothing is inserted. At READ COMMITTED, that check neither takes nor waits for a lock.
    With hashes, the result may also be empty because some of the records exist, so the caller must repeat the call
    without them to find out which events are new.
    """
    _check_no_trailing_space(consumer, event_ids)
    inserter = _UNFINISHED_INSERTERS[dialect_of(connection)]
    if len(event_ids) > 1:
        return inserter.insert_many_nowait(connection, consumer, sorted(set(event_ids)), idle_timeout, unless_held)

    is_new = inserter.insert_nowait(connection, consumer, event_ids[0], idle_timeout, unless_held or _NO_HASHES)
    return set(event_ids) if is_new else set()


def start_records_without_gap_locks(connection: Connection, consumer: str, event_ids: Sequence[str]) -> set[str]:
    """Insert unfinished records on MySQL or MariaDB, at a level above READ COMMITTED.

    For one record, MariaDB waits one second for a lock. Otherwise the wait ends after ``innodb_lock_wait_timeout``.
    """
    if len(event_ids) != 1 or not is_mariadb(connection):
        return start_records(connection, consumer, event_ids)

    _check_no_trailing_space(consumer, event_ids)
    is_new = _UNFINISHED_INSERTERS[MYSQL].try_insert(connection, _MARIADB_START_RECORD, (consumer, event_ids[0]))
    return set(event_ids) if is_new else set()


def finish_records(connection: Connection, consumer: str, event_ids: Sequence[str], table: str = INBOX_TABLE) -> None:
    """Mark started records as applied. Call this only after their handlers have returned, and commit afterwards.

    ``table`` is the name of the inbox's table, which may include its quoted schema.

    Raises:
        HandlerEndedTransactionError: The transaction was rolled back or made read-only (PB-043).
    """
    finish = _finish_on_postgres if dialect_of(connection) is POSTGRES else _finish_with_update
    with explaining_finish_errors():
        count = sum(finish(connection, consumer, ids, table) for ids in chunked(event_ids, ROWS_PER_STATEMENT))

    if count < len(event_ids):
        raise HandlerEndedTransactionError(_ROLLED_BACK)


def finish_records_by_commit(connection: Connection, consumer: str, event_ids: Sequence[str]) -> None:
    """Like `finish_records`, but leave the statement to the commit if that saves a round trip.

    The caller must raise the commit's error inside `explaining_finish_errors`.
    """
    combined = find_combined_statements(connection) if len(event_ids) == 1 else None
    if not (combined and combined.run_with_commit(_FINISH_ONE_ON_POSTGRES, (consumer, event_ids[0]))):
        finish_records(connection, consumer, event_ids)


def start_next_record_by_commit(
    combined: CombinedStatements, consumer: str, event_id: str, idle_timeout: float, unless_held: Sequence[int]
) -> None:
    """Let the commit do the work of the next `start_records_with_lock_timeout`, in a new transaction."""
    combined.begin_early_with(_list_start_values(consumer, event_id, idle_timeout, unless_held), _FIND_ONE_APPLIED)


def _list_start_values(consumer: str, event_id: str, idle_timeout: float, hashes: Sequence[int]) -> tuple[object, ...]:
    return f"{idle_timeout:.0f}s", consumer, event_id, *hashes, consumer


@contextmanager
def explaining_finish_errors() -> Iterator[None]:
    """Raise HandlerEndedTransactionError (PB-043) if a handler is the reason why a record cannot be finished."""
    try:
        yield
    except DBAPIError as error:
        sqlstate = None if error.orig is None else sqlstate_of(error.orig)
        if sqlstate == _IN_FAILED_TRANSACTION:
            raise HandlerEndedTransactionError(_ROLLED_BACK) from error

        if sqlstate == _INVALID_TEXT and _NOT_STARTED in str(error.orig):
            raise HandlerEndedTransactionError(_ROLLED_BACK) from None

        if sqlstate == _IN_READ_ONLY_TRANSACTION:  # With this cause, the consumer would wait for a failover forever.
            raise HandlerEndedTransactionError(
                f"A handler made its transaction read-only, so the inbox record cannot be finished: {error.orig}.",
                fix="Remove SET TRANSACTION READ ONLY, or run it on a separate connection.",
            ) from None
        raise


def _finish_with_update(connection: Connection, consumer: str, event_ids: Sequence[str], table: str) -> int:
    dialect = dialect_of(connection)
    sql = f"""
        UPDATE {table}{dialect.force_index()}
        SET applied_at = {dialect.now}
        WHERE consumer = ? AND event_id IN ({placeholders(event_ids)}) AND applied_at IS NULL
    """
    return int(execute(connection, sql, consumer, *event_ids).rowcount)


def _finish_on_postgres(connection: Connection, consumer: str, event_ids: Sequence[str], table: str) -> int:
    ids: object
    if len(event_ids) == 1:
        rows, ids = "VALUES (?, ?)", event_ids[0]
    else:
        rows, ids = "SELECT CAST(? AS varchar), unnest(CAST(? AS varchar[]))", list(event_ids)

    sql = _FINISH_ON_POSTGRES.format(table=table, rows=rows)
    return len(_fetch_for_each_event(connection, sql, (consumer, ids)))


def find_applied(connection: Connection, consumer: str, event_ids: Collection[str]) -> set[str]:
    """Return the IDs whose finished records are visible to the connection's transaction."""
    return _find_records(connection, consumer, event_ids, "applied_at IS NOT NULL", INBOX_TABLE)


def find_unfinished(
    connection: Connection, consumer: str, event_ids: Collection[str], table: str = INBOX_TABLE
) -> set[str]:
    """Return the IDs whose records are unfinished. Unless this transaction started them, a handler committed them."""
    return _find_records(connection, consumer, event_ids, "applied_at IS NULL", table)


def delete_records(connection: Connection, consumer: str, event_ids: Iterable[str]) -> None:
    """Delete records. Only an operator's action may delete an event's record, which lets its handlers run again."""
    sql = "DELETE FROM pillarbox_inbox_event WHERE consumer = ? AND event_id = ?"
    for event_id in sorted(event_ids):
        execute(connection, sql, consumer, event_id)


def _find_records(
    connection: Connection, consumer: str, event_ids: Collection[str], condition: str, table: str
) -> set[str]:
    recorded_ids: set[str] = set()
    for ids in chunked(list(event_ids), ROWS_PER_STATEMENT):
        if dialect_of(connection) is POSTGRES:
            # With outdated statistics, IN would read all of the consumer's records. OFFSET 0 forces one lookup per ID.
            # A plan that was prepared for an almost empty table scans it for each ID, but only until the next ANALYZE.
            rows = ", ".join(["(CAST(? AS varchar))"] * len(ids))
            sql = f"""
                SELECT found.event_id
                FROM (VALUES {rows}) AS wanted(event_id)
                CROSS JOIN LATERAL (
                    SELECT e.event_id
                    FROM {table} e
                    WHERE e.event_id = wanted.event_id AND e.consumer = ? AND {condition}
                    OFFSET 0
                ) found
            """
        else:
            # The explicit LIMIT overrides MySQL's sql_select_limit.
            sql = f"""
                SELECT event_id
                FROM {table}
                WHERE event_id IN ({placeholders(ids)}) AND consumer = ? AND {condition}
                LIMIT {len(ids)}
            """

        recorded_ids.update(execute(connection, sql, *ids, consumer).scalars())

    return recorded_ids


def _check_no_trailing_space(consumer: str, event_ids: Iterable[str]) -> None:
    """Raise InvalidEventError (PB-010) for a trailing space. MySQL ignores it, and would treat two IDs as equal."""
    for event_id in event_ids:
        if consumer.endswith(" ") or event_id.endswith(" "):
            raise InvalidEventError(
                f"The consumer name {consumer!r} or the event ID {event_id!r} ends in a space.",
                fix="Remove the trailing space in the producer and in the consumer.",
            )


def _fetch_for_each_event(connection: Connection, sql: str, parameters: tuple[Any, ...]) -> Sequence[Sequence[Any]]:
    """Run one of a record's two steps. SQLAlchemy's results and listeners would cost a tenth of a consumer's rate."""
    sql = with_paramstyle(sql, connection.dialect.paramstyle)
    qualify = connection.info.get(QUALIFY_KEY)
    if qualify is None:
        return fetch(connection, sql, parameters)
    return fetch_without_listeners(connection, qualify(sql), parameters)


class _Inserter(ABC):
    """Inserts inbox records on one kind of database. By default, it inserts and catches the duplicate key error.

    ``applied_at`` is the SQL for that column. The ``nowait`` methods always insert unfinished records.
    """

    _INSERT_UNLESS_HELD: Final = one_line("""
        INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
        SELECT ?, ?, NULL
        WHERE NOT EXISTS (SELECT 1 FROM pillarbox_inbox_hold WHERE key_hash IN (?, ?) AND consumer = ?)
    """)

    def __init__(self, dialect: Dialect, applied_at: str) -> None:
        self._row = f"(?, ?, {applied_at})"
        self._insert_sql = one_line(f"""
            {dialect.no_snapshot_check}
            INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
            VALUES (?, ?, {applied_at})
        """)

    def insert(self, connection: Connection, consumer: str, event_id: str) -> bool:
        return self.try_insert(connection, self._insert_sql, (consumer, event_id))

    def insert_many(self, connection: Connection, consumer: str, ids: list[str]) -> set[str]:
        new_ids: set[str] = set()
        for chunk in chunked(ids, ROWS_PER_STATEMENT):
            new_ids |= self._insert_chunk(connection, consumer, list(chunk))
        return new_ids

    def insert_nowait(
        self, connection: Connection, consumer: str, event_id: str, _idle_timeout: float, hashes: Sequence[int]
    ) -> bool:
        return self.try_insert(connection, self._INSERT_UNLESS_HELD, (consumer, event_id, *hashes, consumer))

    def insert_many_nowait(
        self, connection: Connection, consumer: str, ids: list[str], _idle_timeout: float, hashes: Sequence[int]
    ) -> set[str]:
        if not hashes:
            return self.insert_many(connection, consumer, ids)

        first_ids = ids[:ROWS_PER_STATEMENT]
        other_ids = ids[ROWS_PER_STATEMENT:]
        rows = "SELECT ? AS new_id" + " UNION ALL SELECT ?" * (len(first_ids) - 1)
        hash_list = str(list(hashes))[1:-1]
        sql = f"""
            INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
            SELECT ?, new_id, NULL
            FROM ({rows}) AS new_ids
            WHERE NOT EXISTS (SELECT 1 FROM pillarbox_inbox_hold WHERE key_hash IN ({hash_list}) AND consumer = ?)
        """
        if not self.try_insert(connection, sql, (consumer, *first_ids, consumer)):
            return set()

        return {*first_ids, *self.insert_many(connection, consumer, other_ids)}

    @abstractmethod
    def _insert_chunk(self, connection: Connection, consumer: str, ids: list[str]) -> set[str]:
        """Insert up to ``ROWS_PER_STATEMENT`` records and return the new IDs."""

    @abstractmethod
    def _is_duplicate(self, driver_error: BaseException) -> bool:
        """Return whether the error is a violation of the primary key of ``pillarbox_inbox_event``."""

    def try_insert(self, connection: Connection, sql: str, parameters: tuple[object, ...]) -> bool:
        """Run an INSERT and return whether it inserted anything. A duplicate rolls back only that statement."""
        try:
            return int(execute(connection, sql, *parameters).rowcount) > 0
        except IntegrityError as error:
            if error.orig is not None and self._is_duplicate(error.orig):
                return False
            raise

    def _build_values(self, consumer: str, ids: list[str]) -> tuple[str, tuple[str, ...]]:
        """Return the rows of a VALUES clause, and their parameters."""
        rows = ", ".join([self._row] * len(ids))
        return rows, tuple(value for event_id in ids for value in (consumer, event_id))

    def _insert_separately(self, connection: Connection, consumer: str, ids: list[str]) -> set[str]:
        return {event_id for event_id in ids if self.insert(connection, consumer, event_id)}


class _SqliteInserter(_Inserter):
    _CONSTRAINT_PRIMARYKEY: Final = 1555

    def _insert_chunk(self, connection: Connection, consumer: str, ids: list[str]) -> set[str]:
        rows, parameters = self._build_values(consumer, ids)
        sql = f"""
            INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
            VALUES {rows}
            ON CONFLICT (consumer, event_id) DO NOTHING
            RETURNING event_id
        """
        return {event_id for (event_id,) in execute(connection, sql, *parameters)}

    def _is_duplicate(self, driver_error: BaseException) -> bool:
        # A trigger could violate the key of another table, so check the column names in the message too.
        is_primary_key = getattr(driver_error, "sqlite_errorcode", None) == self._CONSTRAINT_PRIMARYKEY
        return is_primary_key and "pillarbox_inbox_event.consumer, pillarbox_inbox_event.event_id" in str(driver_error)


class _MysqlInserter(_Inserter):
    _ER_DUP_ENTRY: Final = 1062
    _BATCH_ATTEMPTS: Final = 3

    _MARIADB_NOWAIT: Final = one_line("""
        /*M!100102 SET STATEMENT innodb_lock_wait_timeout = 1 FOR */
        INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
        SELECT ?, ?, NULL
        FROM DUAL
        WHERE NOT EXISTS (SELECT 1 FROM pillarbox_inbox_hold WHERE key_hash IN (?, ?) AND consumer = ?)
    """)

    # The subquery fails at once if another transaction has locked the record. Only MySQL 8.0.1+ runs the SQL in
    # /*!80001 … */. READ COMMITTED does not lock a missing key, so the subquery cannot cause the gap lock deadlock that
    # the module docstring describes.
    _MYSQL_NOWAIT: Final = one_line("""
        INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
        SELECT
            ?, ?,
            /*!80001 COALESCE(
                (SELECT applied_at FROM pillarbox_inbox_event WHERE consumer = ? AND event_id = ? FOR UPDATE NOWAIT), */
                NULL
            /*!80001 ) */
        FROM DUAL
        WHERE NOT EXISTS (SELECT 1 FROM pillarbox_inbox_hold WHERE key_hash IN (?, ?) AND consumer = ?)
    """)

    def insert_nowait(
        self, connection: Connection, consumer: str, event_id: str, _idle_timeout: float, hashes: Sequence[int]
    ) -> bool:
        if is_mariadb(connection):
            return self.try_insert(connection, self._MARIADB_NOWAIT, (consumer, event_id, *hashes, consumer))

        parameters = (consumer, event_id, consumer, event_id, *hashes, consumer)
        return self.try_insert(connection, self._MYSQL_NOWAIT, parameters)

    def _insert_chunk(self, connection: Connection, consumer: str, ids: list[str]) -> set[str]:
        for _ in range(self._BATCH_ATTEMPTS):
            rows, parameters = self._build_values(consumer, ids)
            sql = f"""
                {MYSQL.no_snapshot_check}
                INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
                VALUES {rows}
            """
            if self.try_insert(connection, sql, parameters):
                return set(ids)

            # Read without locks, because a locking read could scan and wait for unrelated rows of this consumer.
            existing = find_applied(connection, consumer, ids)
            ids = [event_id for event_id in ids if event_id not in existing]
            if not ids:
                return set()
            # Under REPEATABLE READ, the SELECT cannot see a record that is newer than the snapshot. Repeating the batch
            # would then fail again.
            if not existing:
                break

        return self._insert_separately(connection, consumer, ids)

    def _is_duplicate(self, driver_error: BaseException) -> bool:
        # The message ends with "for key 'PRIMARY'", or with "for key 'pillarbox_inbox_event.PRIMARY'" since MySQL
        # 8.0.19.
        message = str(driver_error.args[1]) if len(driver_error.args) > 1 else ""
        is_primary_key = message.endswith(("'PRIMARY'", "'pillarbox_inbox_event.PRIMARY'"))
        return driver_error.args[:1] == (self._ER_DUP_ENTRY,) and is_primary_key


def _replace_setting_sql(name: str, old: str, new_sql: str) -> str:
    """Return a PostgreSQL expression that changes a setting for this transaction, but only if its value is ``old``."""
    current = f"current_setting('{name}')"
    return f"set_config('{name}', CASE {current} WHEN '{old}' THEN {new_sql} ELSE {current} END, true)"


class _PostgresInserter(_Inserter):
    """Inserts inbox records with ON CONFLICT, because a key violation would abort the whole transaction.

    Under REPEATABLE READ and SERIALIZABLE, ON CONFLICT raises a serialization failure (40001) for a record that was
    committed after the snapshot. At these levels, a plain INSERT in a savepoint detects the duplicate instead.
    """

    _UNIQUE_VIOLATION: Final = "23505"

    # The NOWAIT statements call set_config() inside the INSERT, in a condition that is always true (<> '').
    # A timeout is set only if the session does not have one. After the insert, the lock timeout is reset so that it
    # does not affect the handler. The unusual value of 1001 ms distinguishes it from a timeout that the user has set.
    # If all records are duplicates, the reset may not run. That is harmless, because the handler does not run either.
    _SET_TIMEOUTS: Final = (
        _replace_setting_sql("lock_timeout", "0", "'1001ms'")
        + " || "
        + _replace_setting_sql("idle_in_transaction_session_timeout", "0", "CAST(? AS text)")
    )
    _RESET_LOCK_TIMEOUT: Final = _replace_setting_sql("lock_timeout", "1001ms", "'0'")

    _INSERT_NOWAIT: Final = one_line(f"""
        INSERT INTO pillarbox_inbox_event (applied_at, consumer, event_id)
        SELECT
            CASE WHEN {_SET_TIMEOUTS} <> '' THEN CAST(NULL AS timestamptz) END,
            CAST(? AS varchar),
            CAST(? AS varchar)
        WHERE NOT EXISTS (
            SELECT 1
            FROM pillarbox_inbox_hold
            WHERE key_hash IN (CAST(? AS bigint), CAST(? AS bigint)) AND consumer = ?
        )
        ON CONFLICT (consumer, event_id) DO NOTHING
        RETURNING {_RESET_LOCK_TIMEOUT}
    """)

    _INSERT_MANY_NOWAIT: Final = one_line(f"""
        WITH inserted AS (
            INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
            SELECT CAST(? AS varchar), new_id, NULL
            FROM unnest(CAST(? AS varchar[])) AS new_id
            WHERE (SELECT {_SET_TIMEOUTS} <> '') AND NOT EXISTS (
                SELECT 1
                FROM pillarbox_inbox_hold
                WHERE key_hash = ANY(CAST(CAST(? AS text) AS bigint[])) AND consumer = ?
            )
            ON CONFLICT (consumer, event_id) DO NOTHING
            RETURNING event_id
        )
        SELECT ARRAY(SELECT event_id FROM inserted), {_RESET_LOCK_TIMEOUT}
    """)

    def __init__(self, dialect: Dialect, applied_at: str) -> None:
        super().__init__(dialect, applied_at)
        self._insert_if_new_sql = one_line(f"""
            INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
            VALUES (?, ?, {applied_at})
            ON CONFLICT (consumer, event_id) DO NOTHING
            RETURNING 1
        """)
        self._insert_chunk_sql = one_line(f"""
            INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
            SELECT CAST(? AS varchar), new_id, {applied_at}
            FROM unnest(CAST(? AS varchar[])) AS new_id
            ON CONFLICT (consumer, event_id) DO NOTHING
            RETURNING event_id
        """)

    def insert(self, connection: Connection, consumer: str, event_id: str) -> bool:
        if not self._uses_snapshot_isolation(connection):
            return execute(connection, self._insert_if_new_sql, consumer, event_id).first() is not None

        try:
            with connection.begin_nested():
                execute(connection, self._insert_sql, consumer, event_id)
        except IntegrityError as error:
            if error.orig is not None and self._is_duplicate(error.orig):
                return False
            raise

        return True

    def insert_nowait(
        self, connection: Connection, consumer: str, event_id: str, idle_timeout: float, hashes: Sequence[int]
    ) -> bool:
        parameters = _list_start_values(consumer, event_id, idle_timeout, hashes)
        combined = find_combined_statements(connection)
        count = combined.begin_with(self._INSERT_NOWAIT, parameters) if combined else None
        if count is None:
            count = len(_fetch_for_each_event(connection, self._INSERT_NOWAIT, parameters))
        return count > 0

    def insert_many_nowait(
        self, connection: Connection, consumer: str, ids: list[str], idle_timeout: float, hashes: Sequence[int]
    ) -> set[str]:
        sql = with_paramstyle(self._INSERT_MANY_NOWAIT, connection.dialect.paramstyle)
        new_ids: set[str] = set()
        for chunk in chunked(ids, ROWS_PER_STATEMENT):
            parameters = (consumer, chunk, f"{idle_timeout:.0f}s", array_literal(hashes), consumer)
            inserted_ids, _lock_timeout = fetch(connection, sql, parameters)[0]
            new_ids.update(inserted_ids)
            if hashes and not new_ids:
                break

            hashes = ()  # The first statement has checked the holds of all events.

        return new_ids

    def _insert_chunk(self, connection: Connection, consumer: str, ids: list[str]) -> set[str]:
        if not self._uses_snapshot_isolation(connection):
            return {event_id for (event_id,) in execute(connection, self._insert_chunk_sql, consumer, ids)}

        try:
            with connection.begin_nested():
                return {event_id for (event_id,) in execute(connection, self._insert_chunk_sql, consumer, ids)}
        except DBAPIError as error:
            if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
                raise

        # The batch conflicted with a record that is newer than the snapshot. A plain INSERT detects that duplicate.
        return self._insert_separately(connection, consumer, ids)

    def _is_duplicate(self, driver_error: BaseException) -> bool:
        sqlstate = sqlstate_of(driver_error)
        # psycopg and psycopg2 put the constraint's name in `diag`, and asyncpg puts it in the error's cause.
        details = getattr(driver_error, "diag", None) or driver_error.__cause__
        if sqlstate != self._UNIQUE_VIOLATION:
            return False
        return getattr(details, "constraint_name", None) == "pillarbox_inbox_event_pkey"

    @staticmethod
    def _uses_snapshot_isolation(connection: Connection) -> bool:
        """Return whether the isolation level is above READ COMMITTED. SET TRANSACTION statements are not detected."""
        level = connection.get_execution_options().get("isolation_level") or get_engine_isolation_level(connection)
        return (level or connection.default_isolation_level) in ("REPEATABLE READ", "SERIALIZABLE")


_INSERTER_CLASSES: Final[dict[Dialect, type[_Inserter]]] = {
    POSTGRES: _PostgresInserter,
    MYSQL: _MysqlInserter,
    SQLITE: _SqliteInserter,
}
_INSERTERS: Final = {dialect: cls(dialect, dialect.now) for dialect, cls in _INSERTER_CLASSES.items()}
_UNFINISHED_INSERTERS: Final = {dialect: cls(dialect, "NULL") for dialect, cls in _INSERTER_CLASSES.items()}
