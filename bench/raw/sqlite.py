"""The raw loop's statements for SQLite, using sqlite3."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Sequence

from sqlalchemy import make_url

from bench.raw.loop import (
    EVENT,
    LEASE_SECONDS,
    OWNER,
    REST,
    PartitionReader,
    Position,
    Row,
    check_row_count,
    last_ids,
    partition_values,
)

RECEIPT = f"INSERT INTO pillarbox_receipt VALUES (?, 0, strftime('%Y-%m-%d %H:%M:%f', 'now'), '{OWNER}', ?, ?, ?)"


class RawSQLite:
    """Reads without a transaction and settles in an explicit one. The file's journal mode (WAL) is unchanged."""

    def __init__(self, url: str, *, ahead: bool = True) -> None:
        self._connection = connect(url)
        self._token = 1
        self._nonce = time.time_ns()
        self._reader = PartitionReader(self._read, self._read_all, ahead)
        self._connection.execute(
            "INSERT OR REPLACE INTO pillarbox_partition (partition_no, owner, token, nonce)"
            f" VALUES {partition_values(self._token, self._nonce)}"
        )

    def take(self, limit: int) -> Sequence[Row]:
        return self._reader.take(limit)

    def _read(self, partition_no: int, after: int, limit: int) -> Sequence[Row]:
        return self._select("WHERE r.partition_no = ? AND r.id > ? ORDER BY r.id", partition_no, after, limit)

    def _read_all(self, limit: int) -> Sequence[Row]:
        return self._select("ORDER BY r.partition_no, r.id", limit)

    def _select(self, clauses: str, *parameters: int) -> Sequence[Row]:
        sql = (
            f"SELECT r.partition_no, r.id, {EVENT}, replace(e.occurred_at, ' ', 'T') || 'Z', {REST}"
            f" FROM pillarbox_ready r CROSS JOIN pillarbox_event e ON e.id = r.id {clauses} LIMIT ?"
        )
        return self._connection.execute(sql, parameters).fetchall()

    def settle(self, rows: Sequence[Row], positions: Sequence[Position]) -> None:
        execute_many = self._connection.executemany
        fence = (
            "UPDATE pillarbox_partition"
            f" SET leased_until = strftime('%Y-%m-%d %H:%M:%f', 'now', '+{LEASE_SECONDS} seconds'),"
            f" in_flight_max_id = ? WHERE partition_no = ? AND owner = '{OWNER}' AND token = ? AND nonce = ?"
        )
        last = last_ids(rows)

        self._connection.execute("BEGIN IMMEDIATE")
        fenced = execute_many(fence, [(number, no, self._token, self._nonce) for no, number in last.items()]).rowcount
        check_row_count(fenced, len(last))

        delete = "DELETE FROM pillarbox_ready WHERE partition_no = ? AND id = ? AND destination_no = 0"
        check_row_count(execute_many(delete, [row[:2] for row in rows]).rowcount, len(rows))

        pairs = zip(rows, positions, strict=True)
        execute_many(RECEIPT, [(row[1], self._token, *position) for row, position in pairs])
        self._connection.execute("COMMIT")


def connect(url: str) -> sqlite3.Connection:
    """Open a connection that syncs at every commit and starts no implicit transactions."""
    database = make_url(url).database
    assert database
    connection = sqlite3.connect(database, timeout=10, isolation_level=None)
    connection.execute("PRAGMA synchronous = FULL")
    return connection
