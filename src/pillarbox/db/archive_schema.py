"""The tables of the archive: copies of events that were pruned, and what became of each delivery."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Column, MetaData, Table

from pillarbox.db.schema import outbox_event, outbox_parked, outbox_receipt

archive_metadata = MetaData()
_options: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mariadb_engine": "InnoDB",
    "mysql_row_format": "DYNAMIC",
    "mariadb_row_format": "DYNAMIC",
}


def _like(column: Column[Any], *, key: bool = False, nullable: bool | None = None) -> Column[Any]:
    empty = column.nullable if nullable is None else nullable
    return Column(column.name, column.type, primary_key=key, nullable=empty and not key, autoincrement=False)


# The event id is the key, not the row id: those begin again when somebody empties outbox_event with TRUNCATE.
outbox_archive = Table(
    "outbox_archive",
    archive_metadata,
    _like(outbox_event.c.event_id, key=True),
    *(_like(column) for column in outbox_event.c if column.name not in ("event_id", "log_key_hash")),
    Column("archived_at", outbox_event.c.recorded_at.type, nullable=False),
    **_options,
)
outbox_archive_delivery = Table(
    "outbox_archive_delivery",
    archive_metadata,
    _like(outbox_event.c.event_id, key=True),
    _like(outbox_receipt.c.destination_no, key=True),
    _like(outbox_parked.c.state),  # SENT, DEAD or BURIED
    Column("ended_at", outbox_receipt.c.sent_at.type, nullable=False),
    *(
        _like(column, nullable=True)
        for column in outbox_receipt.c
        if column.name not in ("id", "destination_no", "sent_at")
    ),
    _like(outbox_parked.c.error, nullable=True),
    **_options,
)
