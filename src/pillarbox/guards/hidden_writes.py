"""Ask the server whether a transaction has written. A query can hide a write, as in ``SELECT place_order()``.

The server's answer is a set of *marks*, and each write adds one. None of the queries needs a privilege.
"""

from __future__ import annotations

from typing import Final

from pillarbox.guards.history import WatchedConnection, is_in_failed_transaction
from pillarbox.guards.statement import WRITES, Statement

_CHANGED_ROWS: Final = " + ".join(f"pg_stat_get_xact_tuples_{verb}(oid)" for verb in ("inserted", "updated", "deleted"))

# Each write to a local table assigns a transaction ID, but so do row locks, LOCK, sequences and temporary tables. So
# the marks are the write locks on other tables, with their numbers of changed rows. pg_locks is read only if necessary.
# DDL such as CREATE SCHEMA leaves no such lock, but changes the catalog. Its counts can include the connection's last
# few seconds, so they decide only if no lock explains the transaction ID. A dropped table may have been temporary.
_POSTGRES_MARKS: Final = f"""
    WITH locks AS (
        SELECT c.oid, c.relkind, c.relpersistence, c.xmin, l.mode
        FROM pg_locks l LEFT JOIN pg_class c ON c.oid = l.relation
        WHERE ({{looks_written}} OR txid_current_if_assigned() IS NOT NULL)
            AND l.pid = pg_backend_pid() AND l.locktype = 'relation' AND l.mode <> 'AccessShareLock'
    ), catalog_changes AS (
        SELECT FROM pg_class WHERE oid < 16384 AND relkind = 'r' AND {_CHANGED_ROWS} > 0
    )
    SELECT oid::bigint, {_CHANGED_ROWS} + 1, mode FROM locks
    WHERE (relkind = 'f' OR relkind IN ('r', 'p', 'm') AND txid_current_if_assigned() IS NOT NULL)
        AND relpersistence <> 't'
        AND (mode = 'RowExclusiveLock'
            OR mode = 'AccessExclusiveLock' AND (age(xmin) <= 0 OR EXISTS (SELECT FROM catalog_changes)))
    UNION ALL
    SELECT 0, 1, 'DDL' WHERE txid_current_if_assigned() IS NOT NULL
        AND NOT EXISTS (SELECT FROM locks WHERE relpersistence = 't' OR oid IS NULL AND pg_my_temp_schema() <> 0)
        AND ({{looks_written}}
            OR NOT EXISTS (SELECT FROM locks WHERE oid IS NOT NULL) AND EXISTS (SELECT FROM catalog_changes))
"""
_MARKS: Final = {
    "postgresql": _POSTGRES_MARKS,
    # These count the connection's statements, also those in stored procedures, functions and triggers.
    "mysql": "SHOW SESSION STATUS WHERE variable_name REGEXP '^Com_(insert|update|delete|replace|load)'",
    "sqlite": "SELECT 'changes', total_changes()",
}

Marks = frozenset[tuple[object, ...]]
NO_MARKS: Final = Marks()


class WritesSince:
    """Tells whether the current transaction of a connection writes from now on. It keeps no connection alive.

    Args:
        marks: The server's marks so far. By default, they are read before the first statement that may hide a write.
        is_eager: Read them before any statement, so that writes on the driver's own cursor count too.
    """

    def __init__(self, watched: WatchedConnection, marks: Marks | None = None, *, is_eager: bool = False) -> None:
        self._watched = watched
        self._marks = marks
        self._is_eager = is_eager
        self._has_changed_rows = False
        self.history = watched.history
        self.start = self.history.count

    @property
    def looks_written(self) -> bool:
        """True if the text of a statement has looked like a write."""
        return self.history.has_seen(*WRITES, after=self.start)

    @property
    def may_be_written(self) -> bool:
        """False if all statements were plain reads."""
        return self.history.has_seen("unknown", *WRITES, after=self.start)

    def before_statement(self, watched: WatchedConnection, statement: Statement) -> None:
        """Call this before each statement, or add it to the history's checks."""
        is_counted = statement.changes_rows or (statement.ends_transaction and statement.effect in WRITES)
        if is_counted and watched.vendor != "postgresql":  # The answer is known without a query.
            self._has_changed_rows = True

        is_needed = self._marks is None and not self._has_changed_rows and watched.vendor in _MARKS
        if is_needed and not statement.needs_last_result and (self._is_eager or statement.effect != "none"):
            self._marks = self._read_marks(looks_written=False)
        elif is_needed and statement.effect != "none":  # No query may precede it, so earlier writes count too.
            self._marks = NO_MARKS

    def exist(self) -> bool:
        """Return whether the transaction has written. If the server cannot tell, the statements' text decides."""
        watched = self._watched
        if self._has_changed_rows or (self.looks_written and watched.vendor == "sqlite"):
            return True
        if self._marks is None or watched.vendor not in _MARKS:
            return self.looks_written

        marks = self._read_marks(looks_written=self.looks_written)
        return self.looks_written if marks is None else not marks <= self._marks

    def _read_marks(self, *, looks_written: bool) -> Marks | None:
        try:
            rows = self._watched.query(_MARKS[self._watched.vendor].format(looks_written=looks_written))
        except Exception as error:
            if is_in_failed_transaction(error):
                return None
            raise

        return Marks(tuple(row) for row in rows if int(row[1]))
