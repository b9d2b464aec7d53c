"""Ask the server whether a transaction has written. A query can hide a write, as in ``SELECT place_order()``.

The server's answer is a set of *marks*, and each write adds one. None of the queries needs a privilege.
"""

from __future__ import annotations

from typing import Final

from pillarbox.guards.history import WatchedConnection, is_in_failed_transaction
from pillarbox.guards.statement import WRITES, Statement

# Each write to a local table assigns a transaction ID, but so do SELECT ... FOR UPDATE and temporary tables. So the
# marks are the write locks on other tables, with their numbers of changed rows. pg_locks is read only if necessary.
# DDL such as DROP TABLE leaves no such lock, but only temporary objects could explain its transaction ID.
_POSTGRES_MARKS: Final = """
    SELECT l.relation::bigint, pg_stat_get_xact_tuples_inserted(l.relation)
        + pg_stat_get_xact_tuples_updated(l.relation) + pg_stat_get_xact_tuples_deleted(l.relation) + 1, l.mode
    FROM pg_locks l JOIN pg_class c ON c.oid = l.relation
    WHERE ({looks_written} OR txid_current_if_assigned() IS NOT NULL)
        AND (c.relkind = 'f' OR c.relkind IN ('r', 'p', 'm') AND txid_current_if_assigned() IS NOT NULL)
        AND l.pid = pg_backend_pid() AND c.relpersistence <> 't'
        AND l.mode IN ('RowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
    UNION ALL
    SELECT 0, 1, 'DDL' WHERE {looks_written} AND txid_current_if_assigned() IS NOT NULL AND pg_my_temp_schema() = 0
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
        if is_needed and (self._is_eager or statement.effect != "none") and not statement.needs_last_result:
            self._marks = self._read_marks(looks_written=False)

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
