"""SQLite. One statement for each row, prepared once: there is no round trip to save, and the write lock is ours."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.relay.polling.leases import lease_ms
from pillarbox.relay.polling.statements import RECEIPT_AGAIN, Key, Keyed, Receipt, Renewal
from pillarbox.relay.store import Hold, Parked, Progress, Sent, Span

_NOW: Final = "strftime('%Y-%m-%d %H:%M:%f', 'now')"
_LATER: Final = "strftime('%Y-%m-%d %H:%M:%f', 'now', ?)"


class SqliteStatements:
    """See :class:`.Statements`."""

    def source(self, spans: Sequence[Span], limit: int, owner: str) -> tuple[str, tuple[Any, ...]]:
        """One span a statement: there is no round trip to save."""
        ((number, after, to),) = spans
        return (
            "outbox_ready r LEFT JOIN outbox_event e ON e.id = r.id"
            " WHERE r.partition_no = ? AND r.id > ? AND r.id <= ?"
            " AND (SELECT p.owner FROM outbox_partition p WHERE p.partition_no = ?) = ?"
            " ORDER BY r.partition_no, r.id, r.destination_no LIMIT ?",
            (number, after, to, number, owner, limit),
        )

    def advance(self, connection: Connection, renewal: Renewal, progress: Sequence[Progress]) -> int:
        """A statement for each partition."""
        sql = (
            f"UPDATE outbox_partition SET leased_until = {_LATER}, lease_ms = ?, low_watermark = ?, in_flight_max_id = ?,"
            " recovery_max_id = ?, crashes = ? WHERE partition_no = ? AND token = ? AND nonce = ? AND owner = ?"
        )
        until = (_later(renewal.lease), lease_ms(renewal.lease))
        rows: list[tuple[Any, ...]] = [
            (*until, low, handed, careful, crashes, *lease, renewal.owner)
            for lease, low, handed, careful, crashes in progress
        ]
        return _each(connection, sql, rows)

    def find(self, connection: Connection, keyed: Keyed, keys: Sequence[Key]) -> set[Key]:
        """Look-ups by key."""
        sql = f"SELECT 1 FROM {keyed.table} WHERE {_row(keyed)}"
        return {key for key in keys if connection.exec_driver_sql(sql, tuple(key)).first()}

    def delete(self, connection: Connection, keyed: Keyed, keys: Sequence[Key]) -> int:
        """Look-ups by key."""
        return _each(connection, f"DELETE FROM {keyed.table} WHERE {_row(keyed)}", [tuple(key) for key in keys])

    def add_receipts(self, connection: Connection, relay: str, receipts: Sequence[Receipt], *, again: bool) -> None:
        """A row each."""
        sql = (
            "INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset)"
            f" VALUES (?, ?, {_NOW}, ?, ?, ?, ?){RECEIPT_AGAIN if again else ''}"
        )
        _each(connection, sql, [(i, d, relay, t, p, o) for i, d, t, p, o in receipts])

    def park(self, connection: Connection, rows: Sequence[Parked]) -> None:
        """strftime gives NULL for a NULL modifier."""
        sql = (
            "INSERT INTO outbox_parked"
            " (partition_no, key_hash, id, destination_no, state, due_at, attempts, claims, destination_hash, error, error_at)"
            f" VALUES (?, ?, ?, ?, ?, {_LATER}, ?, 0, ?, ?, {_NOW})"
            " ON CONFLICT (partition_no, key_hash, id, destination_no) DO UPDATE SET"
            " state = excluded.state, due_at = excluded.due_at, attempts = excluded.attempts, claims = 0,"
            " destination_hash = excluded.destination_hash, error = excluded.error, error_at = excluded.error_at"
        )
        values: list[tuple[Any, ...]] = [
            (
                n,
                ordering_key.key_hash,
                number,
                destination_no,
                state,
                _later(due_in),
                attempts,
                ordering_key.destination_hash,
                error,
            )
            for (n, number, destination_no), ordering_key, state, due_in, attempts, error in rows
        ]
        _each(connection, sql, values)

    def hold(self, connection: Connection, holds: Sequence[Hold]) -> None:
        """A row each."""
        sql = (
            "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, due_at, since, destination, reason)"
            f" VALUES (?, ?, ?, ?, ?, {_LATER}, {_NOW}, ?, ?) ON CONFLICT (partition_no, key_hash, destination_hash) DO UPDATE"
            " SET mode = excluded.mode, head_id = excluded.head_id, due_at = excluded.due_at,"
            " destination = excluded.destination, reason = excluded.reason"
        )
        values: list[tuple[Any, ...]] = [
            (*ordering_key, mode, head_id, _later(due_in), destination, reason)
            for ordering_key, mode, head_id, due_in, destination, reason in holds
        ]
        _each(connection, sql, values)

    def settle_sent(
        self, connection: Connection, renewal: Renewal, progress: Sequence[Progress], sent: Sequence[Sent]
    ) -> bool:
        """Nothing to save."""
        return False


def _row(keyed: Keyed) -> str:
    return " AND ".join(f"{name} = ?" for name in keyed.columns)


def _later(seconds: float | None) -> str | None:
    """A modifier for SQLite's date functions."""
    return None if seconds is None else f"{seconds:+.3f} seconds"


def _each(connection: Connection, sql: str, rows: list[tuple[Any, ...]]) -> int:
    return connection.exec_driver_sql(sql, rows).rowcount if rows else 0
