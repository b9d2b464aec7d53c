"""The SQL with which a relay reads events and records their results on SQLite.

Statements handle one row or ID range at a time. SQLite runs in-process, so batching would not save any network calls.
Row locks are not needed, because a writing transaction locks the whole database.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.core.relay.sql.statements import (
    ALWAYS,
    INSERT_HOLDS,
    INSERT_PARKED,
    INSERT_RECEIPTS,
    Condition,
    Key,
    LeaseTerms,
    Receipt,
    Statements,
    hold_values,
    parked_values,
)
from pillarbox.core.relay.store import Hold, Parked, Progress, Span
from pillarbox.db.connections.persistent_connection import TransactionRunner
from pillarbox.db.dialects import SQLITE
from pillarbox.db.dialects.base import KeyIndex

_NOW: Final = "strftime('%Y-%m-%d %H:%M:%f', 'now')"
_NOW_PLUS: Final = "strftime('%Y-%m-%d %H:%M:%f', 'now', ?)"  # NULL if the parameter is NULL.


class SqliteStatements(Statements):
    dialect = SQLITE

    def ready_from_clause(
        self, spans: Sequence[Span], limit: int, owner: str, only_if: Condition = ALWAYS
    ) -> tuple[str, tuple[Any, ...]]:
        """Return the FROM clause and its parameters. ``spans`` must contain exactly one ID range."""
        [(partition_no, after_id, last_id)] = spans
        return (
            "pillarbox_ready r LEFT JOIN pillarbox_event e ON e.id = r.id"
            " WHERE r.partition_no = ? AND r.id > ? AND r.id <= ?"
            " AND (SELECT p.owner FROM pillarbox_partition p WHERE p.partition_no = ?) = ?"
            f" AND {only_if.sql} ORDER BY r.partition_no, r.id, r.destination_no LIMIT ?",
            (partition_no, after_id, last_id, partition_no, owner, *only_if.parameters, limit),
        )

    def open_transactions(self, database: TransactionRunner) -> frozenset[str]:
        """Return an empty set. SQLite has one writer at a time, so events always commit in the order of their IDs."""
        return frozenset()

    def write_progress(self, connection: Connection, terms: LeaseTerms, progress: Sequence[Progress]) -> int:
        """Renew the leases and save each partition's state. Return how many partitions this relay still owns.

        A partition is updated only if its owner, fencing token and nonce (a random number) still match the lease.
        """
        sql = (
            f"UPDATE pillarbox_partition SET leased_until = {_NOW_PLUS}, lease_ms = ?, low_watermark = ?,"
            " in_flight_max_id = ?, recovery_max_id = ?, crashes = ?"
            " WHERE partition_no = ? AND token = ? AND nonce = ? AND owner = ?"
        )
        duration = (_time_modifier(terms.seconds), terms.milliseconds)
        return _execute_many(connection, sql, [(*duration, *state, *lease, terms.owner) for lease, *state in progress])

    def lock_rows(self, connection: Connection, primary_key: KeyIndex, keys: Sequence[Key]) -> set[Key]:
        """Return the keys whose rows exist. The transaction's database lock already protects those rows."""
        sql = f"SELECT 1 FROM {primary_key.table} WHERE {_match_key(primary_key)}"
        return {key for key in keys if connection.exec_driver_sql(sql, tuple(key)).first()}

    def delete_rows(self, connection: Connection, primary_key: KeyIndex, keys: Sequence[Key]) -> int:
        sql = f"DELETE FROM {primary_key.table} WHERE {_match_key(primary_key)}"
        return _execute_many(connection, sql, [tuple(key) for key in keys])

    def write_receipts(
        self, connection: Connection, relay_id: str, receipts: Sequence[Receipt], *, overwrite: bool
    ) -> None:
        sql = f"{INSERT_RECEIPTS} VALUES (?, ?, {_NOW}, ?, ?, ?, ?)"
        if overwrite:
            sql += self.overwrite_receipts(connection)

        rows: list[tuple[Any, ...]] = [
            (row_id, destination_no, relay_id, token, partition, offset)
            for row_id, destination_no, token, partition, offset in receipts
        ]
        _execute_many(connection, sql, rows)

    def write_parked(self, connection: Connection, rows: Sequence[Parked]) -> None:
        sql = f"{INSERT_PARKED} VALUES (?, ?, ?, ?, ?, {_NOW_PLUS}, ?, 0, ?, ?, ?, {_NOW})"
        sql += self.overwrite_parked(connection)
        _execute_many(connection, sql, [parked_values(row, _time_modifier(row.due_in)) for row in rows])

    def write_holds(self, connection: Connection, holds: Sequence[Hold]) -> None:
        sql = f"{INSERT_HOLDS} VALUES (?, ?, ?, ?, ?, {_NOW_PLUS}, {_NOW}, ?, ?, ?)"
        sql += self.overwrite_holds(connection)
        _execute_many(connection, sql, [hold_values(hold, _time_modifier(hold.due_in)) for hold in holds])


def _match_key(primary_key: KeyIndex) -> str:
    return " AND ".join(f"{name} = ?" for name in primary_key.columns)


def _time_modifier(seconds: float | None) -> str | None:
    return None if seconds is None else f"{seconds:+.3f} seconds"


def _execute_many(connection: Connection, sql: str, rows: list[tuple[Any, ...]]) -> int:
    if not rows:
        return 0
    return connection.exec_driver_sql(sql, rows).rowcount
