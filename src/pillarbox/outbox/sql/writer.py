"""Writing events the way the outbox's mode says, which may change while the application runs.

Ready rows are right in every mode. An event alone is right only while somebody will read the log, so that permission
is a lease: it is checked *after* the insert, and the way back to polling waits until every lease has ended.

On PostgreSQL the search path may lead each statement to another tenant's outbox, in another mode. So there the
statement that writes an event alone looks at the mode beside its own table, too.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from pillarbox.db import modes
from pillarbox.errors import UnsupportedWithDebeziumError
from pillarbox.outbox.sql.alone import make_ready, write_alone
from pillarbox.outbox.sql.insert import Executor, Row, insert_with

MODE_REFRESH_INTERVAL: Final = 60.0
"""Seconds between two looks at the mode while it is polling."""

_MODE: Final = "SELECT mode FROM outbox_meta WHERE singleton = 1"
_MODE_LOCKED: Final = f"{_MODE} LOCK IN SHARE MODE"  # sees past the snapshot
_AGE: Final = (
    "CASE WHEN current_setting('transaction_isolation') = 'read committed' THEN 0"
    " ELSE EXTRACT(EPOCH FROM clock_timestamp() - transaction_timestamp()) END"
)
_MODE_AND_AGE: Final = f"SELECT mode, {_AGE} FROM outbox_meta WHERE singleton = 1"


class Writer:
    """For one outbox, and any number of threads. ``mode`` is what a first look has found."""

    def __init__(self, dialect_name: str, mode: str, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._dialect = dialect_name
        self._monotonic = monotonic
        self._known = (mode, float("-inf") if mode in modes.LOG_ONLY else monotonic() + MODE_REFRESH_INTERVAL)

    def write(self, execute: Executor, rows: Sequence[Row], before: str, ask: Executor | None = None) -> str:
        """Insert the rows; returns the mode, which is ``before`` for the transaction's next events.

        A transaction that has an event alone goes on that way: a ready row behind it could be sent first. The way back
        waits for its end. ``ask`` runs the questions, if another executor is to.
        """
        if self._dialect != "sqlite" and any(row.later or row.more_destinations for row in rows):
            self._check_for_relay(ask or execute)
        if not rows or rows[0].later is not None or self._dialect == "sqlite":
            insert_with(execute, self._dialect, rows, before)
            return before
        if before in modes.LOG_ONLY:
            self._go_on(execute, rows, ask or execute)
            return before
        mode = self._mode(ask or execute)
        if mode not in modes.LOG_ONLY or not self._begin(execute, rows, mode):
            insert_with(execute, self._dialect, rows)
            return modes.POLLING
        if self._mode(ask or execute) == mode:
            return mode
        make_ready(execute, rows)
        return modes.POLLING

    def _check_for_relay(self, execute: Executor) -> None:
        self._mode(execute)
        if self._known[0] == modes.CDC:
            raise UnsupportedWithDebeziumError(
                "Debezium sends this outbox: it knows neither available_at nor several destinations."
            )

    def _begin(self, execute: Executor, rows: Sequence[Row], mode: str) -> bool:
        """Write a transaction's first events alone; False if this outbox may be in another mode."""
        is_so = f"({_MODE}) = '{mode}' AND {_AGE} < {modes.CACHE_SECONDS}"
        return write_alone(execute, self._dialect, rows, is_so)

    def _go_on(self, execute: Executor, rows: Sequence[Row], ask: Executor) -> None:
        if not write_alone(execute, self._dialect, rows, f"({_MODE}) <> '{modes.POLLING}'"):
            insert_with(execute, self._dialect, rows)
        elif self._dialect != "postgresql" and self._mode(ask) not in modes.LOG_ONLY:
            # The way back waits for the earlier rows, unless a savepoint has taken them back; then for this lock.
            found = ask.returned(_MODE_LOCKED, ())
            if not found or found[0][0] == modes.POLLING:
                make_ready(execute, rows)

    def _mode(self, execute: Executor) -> str:
        mode, until = self._known
        now = self._monotonic()
        if now < until:
            return mode
        mode, age = self._ask(execute)
        until = now - age + modes.CACHE_SECONDS if mode in modes.LOG_ONLY else now + MODE_REFRESH_INTERVAL
        self._known = (mode, until)
        return mode if now < until else modes.POLLING

    def _ask(self, execute: Executor) -> tuple[str, float]:
        """The mode, and how many seconds old that answer may be: the caller's snapshot may be an old one."""
        if self._dialect == "postgresql":
            found = execute.returned(_MODE_AND_AGE, ())
            return (found[0][0], float(found[0][1])) if found else (modes.POLLING, 0.0)
        found = execute.returned(_MODE, ())
        if found and found[0][0] in modes.LOG_ONLY:
            found = execute.returned(_MODE_LOCKED, ())
        return found[0][0] if found else modes.POLLING, 0.0
