"""The raw loop's statements for PostgreSQL, using psycopg."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

import psycopg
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

SESSION_SETTINGS = (
    "SET enable_seqscan = off",
    "SET enable_hashjoin = off",
    "SET enable_mergejoin = off",
    "SET timezone = 'UTC'",
)


class RawPostgres:
    """Settles a batch in one statement, which fails with a division by zero if a row or a partition was lost.

    Rows are located by ctid and verified by ID, which is cheaper than an index lookup for each key.
    """

    READ = (
        f'SELECT r.partition_no, r.id, {EVENT}, to_char(e.occurred_at, \'YYYY-MM-DD"T"HH24:MI:SS.US"Z"\'), {REST},'
        " r.at::text FROM (SELECT ctid AS at, partition_no, id FROM pillarbox_ready {} LIMIT %s) r"
        " JOIN pillarbox_event e ON e.id = r.id"
    )
    ONE = READ.format("WHERE partition_no = %s AND id > %s ORDER BY id")
    ALL = READ.format("ORDER BY partition_no, id")
    SETTLE = (
        "WITH fence AS (UPDATE pillarbox_partition p SET leased_until = clock_timestamp() + interval"
        f" '{LEASE_SECONDS} s', in_flight_max_id = s.last FROM unnest(%s::smallint[], %s::bigint[]) AS s(no, last)"
        f" WHERE p.partition_no = s.no AND p.owner = '{OWNER}' AND p.token = %s AND p.nonce = %s RETURNING 1),"
        " gone AS (DELETE FROM pillarbox_ready d USING unnest(%s::tid[], %s::bigint[]) AS k(at, id)"
        " WHERE d.ctid = k.at AND d.id = k.id RETURNING 1)"
        " INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset)"
        f" SELECT k.id, 0, clock_timestamp(), '{OWNER}', %s, k.at_partition, k.at_offset"
        " FROM unnest(%s::bigint[], %s::int[], %s::bigint[]) AS k(id, at_partition, at_offset)"
        " WHERE 1 / (SELECT (count(*) = %s)::int FROM gone) = 1 AND 1 / (SELECT (count(*) = %s)::int FROM fence) = 1"
    )

    def __init__(self, url: str, *, ahead: bool = True) -> None:
        self._cursor = connect(url).cursor(binary=True)
        self._token = 1
        self._nonce = time.time_ns()
        self._reader = PartitionReader(self._read, self._read_all, ahead)
        self._cursor.execute(
            "INSERT INTO pillarbox_partition (partition_no, owner, token, nonce)"
            f" VALUES {partition_values(self._token, self._nonce)}"
            " ON CONFLICT (partition_no) DO UPDATE"
            " SET owner = excluded.owner, token = excluded.token, nonce = excluded.nonce"
        )

    def take(self, limit: int) -> Sequence[Row]:
        return self._reader.take(limit)

    def _read(self, partition_no: int, after: int, limit: int) -> Sequence[Row]:
        return self._cursor.execute(self.ONE, (partition_no, after, limit), prepare=True).fetchall()

    def _read_all(self, limit: int) -> Sequence[Row]:
        return self._cursor.execute(self.ALL, (limit,), prepare=True).fetchall()

    def settle(self, rows: Sequence[Row], positions: Sequence[Position]) -> None:
        last = last_ids(rows)
        ids, *position_arrays = receipt_arrays(rows, positions)
        fence = (array(last), array(last.values()), self._token, self._nonce)
        counts = (len(rows), len(last))
        parameters = (*fence, ctid_array(rows), ids, self._token, ids, *position_arrays, *counts)
        self._cursor.execute(self.SETTLE, parameters, prepare=True)
        check_row_count(self._cursor.rowcount, len(rows))


def connect(url: str) -> psycopg.Connection:
    """Open an autocommit connection with planner settings that force index scans."""
    plain = make_url(url).set(drivername="postgresql").render_as_string(hide_password=False)
    connection = psycopg.connect(plain, autocommit=True, connect_timeout=5)
    for statement in SESSION_SETTINGS:
        connection.execute(statement)
    return connection


def ctid_array(rows: Sequence[Row]) -> str:
    """Return the ctids of the ready rows as an array literal."""
    return '{"' + '","'.join([row[-1] for row in rows]) + '"}'


def receipt_arrays(rows: Sequence[Row], positions: Sequence[Position]) -> tuple[str, str, str]:
    """Return the IDs, broker partitions and offsets as three array literals."""
    return array(row[1] for row in rows), array(p[0] for p in positions), array(p[1] for p in positions)


def array(values: Iterable[int | None]) -> str:
    """Format an array literal. This is faster than passing a list, whose elements the driver adapts one by one."""
    return "{" + ",".join(["NULL" if value is None else str(value) for value in values]) + "}"
