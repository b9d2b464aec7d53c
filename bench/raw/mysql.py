"""The raw loop's statements for MySQL and MariaDB, using PyMySQL."""

from __future__ import annotations

import time
from collections.abc import Sequence

import pymysql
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

RECEIPTS = (
    "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset) VALUES "
)


class RawMySQL:
    """Reads a batch with one query per partition and settles it in one READ COMMITTED transaction."""

    def __init__(self, url: str, *, ahead: bool = True) -> None:
        self._connection = connect(url)
        self._cursor = self._connection.cursor()
        self._token = 1
        self._nonce = time.time_ns()
        self._reader = PartitionReader(self._read, self._read_all, ahead)
        self._cursor.execute(
            "INSERT INTO pillarbox_partition (partition_no, owner, token, nonce)"
            f" VALUES {partition_values(self._token, self._nonce)}"
            " ON DUPLICATE KEY UPDATE owner = VALUES(owner), token = VALUES(token), nonce = VALUES(nonce)"
        )

    def take(self, limit: int) -> Sequence[Row]:
        return self._reader.take(limit)

    def _read(self, partition_no: int, after: int, limit: int) -> Sequence[Row]:
        return self._select(f"WHERE r.partition_no = {partition_no} AND r.id > {after} ORDER BY r.id LIMIT {limit}")

    def _read_all(self, limit: int) -> Sequence[Row]:
        return self._select(f"ORDER BY r.partition_no, r.id LIMIT {limit}")

    def _select(self, clauses: str) -> Sequence[Row]:
        self._cursor.execute(
            f"SELECT STRAIGHT_JOIN r.partition_no, r.id, {EVENT}, CONCAT(e.occurred_at, '+00:00'), {REST}"
            f" FROM pillarbox_ready r JOIN pillarbox_event e ON e.id = r.id {clauses}"
        )
        return self._cursor.fetchall()

    def settle(self, rows: Sequence[Row], positions: Sequence[Position]) -> None:
        ids: dict[int, list[str]] = {}
        for row in rows:
            ids.setdefault(row[0], []).append(str(row[1]))

        execute = self._cursor.execute
        execute("BEGIN")
        check_row_count(execute(self._fence(last_ids(rows))), len(ids))
        delete = "DELETE FROM pillarbox_ready WHERE partition_no = {} AND destination_no = 0 AND id IN ({})"
        deleted = sum(execute(delete.format(no, ",".join(row_ids))) for no, row_ids in ids.items())
        check_row_count(deleted, len(rows))
        execute(receipts(rows, positions, self._token))
        self._connection.commit()

    def _fence(self, last: dict[int, int]) -> str:
        cases = " ".join(f"WHEN {no} THEN {number}" for no, number in last.items())
        return (
            f"UPDATE pillarbox_partition SET leased_until = UTC_TIMESTAMP(6) + INTERVAL {LEASE_SECONDS} SECOND,"
            f" in_flight_max_id = CASE partition_no {cases} END WHERE partition_no IN ({','.join(map(str, last))})"
            f" AND owner = '{OWNER}' AND token = {self._token} AND nonce = {self._nonce}"
        )


def connect(url: str) -> pymysql.Connection[pymysql.cursors.Cursor]:
    """Open an autocommit connection with READ COMMITTED isolation."""
    address = make_url(url)
    return pymysql.connect(
        host=address.host,
        port=address.port or 3306,
        user=address.username,
        password=address.password or "",
        database=address.database,
        autocommit=True,
        connect_timeout=5,
        read_timeout=60,
        init_command="SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
    )


def receipts(rows: Sequence[Row], positions: Sequence[Position], token: int) -> str:
    """Return a single INSERT statement with a receipt for each row."""
    shared = f"0,UTC_TIMESTAMP(6),'{OWNER}',{token}"
    values = [
        f"({row[1]},{shared},{'NULL' if partition is None else partition},{'NULL' if offset is None else offset})"
        for row, (partition, offset) in zip(rows, positions, strict=True)
    ]
    return RECEIPTS + ",".join(values)
