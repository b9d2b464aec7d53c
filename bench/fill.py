"""Bulk-insert events into the outbox tables, in the form that `add` writes."""

from __future__ import annotations

import random
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import Connection, Table, insert, text

from pillarbox.db.schema import outbox_event, outbox_metadata, outbox_ready
from pillarbox.events.ids import EventIdGenerator
from pillarbox.events.partitions import key_hash_of, partition_of

AGGREGATES = 1000
ROWS_PER_STATEMENT = 2000
ANALYZE = {
    "sqlite": "ANALYZE {}",
    "postgresql": "ANALYZE {}",
    "mysql": "ANALYZE TABLE {}",
    "mariadb": "ANALYZE TABLE {}",
}

Row = dict[str, Any]


def fill(
    connection: Connection,
    events: int,
    destination: str,
    payload_bytes: int,
    keys: int = AGGREGATES,
    *,
    ordered: bool = True,
    headers: str | None = None,
) -> None:
    """Insert and commit events with row IDs 1 to ``events``, then update the planner's statistics.

    Without current statistics, PostgreSQL sorts all pending rows for each read, for the product and the raw loop.
    """
    payload = payload_of(payload_bytes)
    for start in range(0, events, ROWS_PER_STATEMENT):
        ids = range(start + 1, min(start + ROWS_PER_STATEMENT, events) + 1)
        rows = [row | {"headers": headers} for row in event_rows(ids, destination, payload, keys)]
        write(connection, outbox_event, rows)
        write(connection, outbox_ready, [ready_row(row, ordered=ordered) for row in rows])
        connection.commit()

    for table in outbox_metadata.sorted_tables:
        connection.execute(text(ANALYZE.get(connection.dialect.name, "ANALYZE {}").format(table.name)))
    connection.commit()


def payload_of(size: int) -> bytes:
    """Return ``size`` bytes of JSON that contain random letters and are the same in every run."""
    letters = random.Random(1).choices("abcdefghijklmnopqrstuvwxyz ", k=max(0, size - 11))
    return b'{"text":"' + "".join(letters).encode() + b'"}'


def event_rows(ids: range, destination: str, payload: bytes, keys: int) -> Iterator[Row]:
    """Yield ``pillarbox_event`` rows that cycle through ``keys`` aggregates."""
    new_id = EventIdGenerator().new
    now = datetime.now(UTC)

    for number in ids:
        aggregate = f"order-{number % keys:04d}"
        yield {
            "id": number,
            "event_id": str(new_id()),
            "event_type": "order.created",
            "schema_version": 1,
            "aggregate_type": "order",
            "aggregate_id": aggregate,
            "event_key": aggregate,
            "destination": destination,
            "content_type": "application/json",
            "payload": payload,
            "occurred_at": now,
            "recorded_at": now,
        }


def ready_row(event: Row, *, ordered: bool) -> Row:
    """Return the ``pillarbox_ready`` row for an ``pillarbox_event`` row."""
    key_hash = key_hash_of(event["event_key"], event["event_id"], ordered=ordered)
    return {"partition_no": partition_of(key_hash), "id": event["id"], "destination_no": 0, "key_hash": key_hash}


def write(connection: Connection, table: Table, rows: list[Row]) -> None:
    """Insert the rows with COPY on PostgreSQL, or with a multi-row statement on other databases."""
    if connection.dialect.name != "postgresql":
        connection.execute(insert(table), rows)
        return
    columns = ", ".join(rows[0])
    with connection.connection.cursor().copy(f"COPY {table.name} ({columns}) FROM STDIN") as copy:
        for row in rows:
            copy.write_row(tuple(row.values()))
