"""MySQL and MariaDB by PyMySQL alone."""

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
    all_or_nothing,
    last_ids,
    owned,
)

RECEIPTS = (
    "INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset) VALUES "
)


class RawMySQL:
    """READ COMMITTED: one query per partition of a batch, one transaction to settle it."""

    def __init__(self, url: str, *, ahead: bool = True) -> None:
        self._connection = connect(url)
        self._cursor = self._connection.cursor()
        self._token, self._nonce = 1, time.time_ns()
        self._reader = PartitionReader(self._read, self._read_all, ahead)
        self._cursor.execute(
            "INSERT INTO outbox_partition (partition_no, owner, token, nonce)"
            f" VALUES {owned(self._token, self._nonce)}"
            " ON DUPLICATE KEY UPDATE owner = VALUES(owner), token = VALUES(token), nonce = VALUES(nonce)"
        )

    def take(self, limit: int) -> Sequence[Row]:
        return self._reader.take(limit)

    def _read(self, partition_no: int, after: int, limit: int) -> Sequence[Row]:
        return self._select(f"WHERE r.partition_no = {partition_no} AND r.id > {after} ORDER BY r.id LIMIT {limit}")

    def _read_all(self, limit: int) -> Sequence[Row]:
        return self._select(f"ORDER BY r.partition_no, r.id LIMIT {limit}")

    def _select(self, which: str) -> Sequence[Row]:
        self._cursor.execute(
            f"SELECT STRAIGHT_JOIN r.partition_no, r.id, {EVENT}, CONCAT(e.occurred_at, '+00:00'), {REST}"
            f" FROM outbox_ready r JOIN outbox_event e ON e.id = r.id {which}"
        )
        return self._cursor.fetchall()

    def settle(self, rows: Sequence[Row], positions: Sequence[Position]) -> None:
        ids: dict[int, list[str]] = {}
        for row in rows:
            ids.setdefault(row[0], []).append(str(row[1]))
        execute = self._cursor.execute
        execute("BEGIN")
        all_or_nothing(execute(self._fence(last_ids(rows))), len(ids))
        gone = sum(
            execute(
                f"DELETE FROM outbox_ready WHERE partition_no = {no} AND destination_no = 0 AND id IN ({','.join(some)})"
            )
            for no, some in ids.items()
        )
        all_or_nothing(gone, len(rows))
        execute(receipts(rows, positions, self._token))
        self._connection.commit()

    def _fence(self, last: dict[int, int]) -> str:
        cases = " ".join(f"WHEN {no} THEN {number}" for no, number in last.items())
        return (
            f"UPDATE outbox_partition SET leased_until = UTC_TIMESTAMP(6) + INTERVAL {LEASE_SECONDS} SECOND,"
            f" in_flight_max_id = CASE partition_no {cases} END WHERE partition_no IN ({','.join(map(str, last))})"
            f" AND owner = '{OWNER}' AND token = {self._token} AND nonce = {self._nonce}"
        )


def connect(url: str) -> pymysql.Connection[pymysql.cursors.Cursor]:
    """READ COMMITTED, autocommit unless BEGIN is said."""
    place = make_url(url)
    return pymysql.connect(
        host=place.host,
        port=place.port or 3306,
        user=place.username,
        password=place.password or "",
        database=place.database,
        autocommit=True,
        connect_timeout=5,
        read_timeout=60,
        init_command="SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
    )


def receipts(rows: Sequence[Row], positions: Sequence[Position], token: int) -> str:
    """One INSERT of a receipt for each row."""
    shared = f"0,UTC_TIMESTAMP(6),'{OWNER}',{token}"
    values = [
        f"({row[1]},{shared},{'NULL' if at is None else at},{'NULL' if offset is None else offset})"
        for row, (at, offset) in zip(rows, positions, strict=True)
    ]
    return RECEIPTS + ",".join(values)
