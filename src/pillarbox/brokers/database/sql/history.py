"""Reads the messages that the database broker still has, for `pillarbox reprocess`."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.database.connection import Location
from pillarbox.brokers.database.sql.topics import Topics
from pillarbox.db.raw_sql import decode_json

_PAGE_SIZE: Final = 200


def read_history(
    location: Location, source: str, since: datetime | None, *, timeout: float
) -> Iterator[IncomingMessage]:
    """Implement the ``history`` hook of `pillarbox.brokers.BrokerAdapter`."""
    sql = """
        SELECT m.message_offset, m.message_key, m.headers, m.payload
        FROM pillarbox_broker_message m
        JOIN pillarbox_broker_partition p ON m.partition_id = p.id
        WHERE p.topic = ? AND p.partition_no = ? AND m.message_offset >= ? AND m.message_offset < ?
        ORDER BY 1
    """
    with Topics(location, timeout=timeout) as topics:
        for number, offsets in topics.offsets(source, since).items():
            for start in offsets[::_PAGE_SIZE]:
                for offset, key, headers, body in topics.database.query(sql, source, number, start, start + _PAGE_SIZE):
                    yield IncomingMessage(
                        source=source,
                        headers=decode_json(headers),
                        body=bytes(body),
                        key=decode_json(key),
                        position=None,
                        redelivered=True,
                        origin=f"{number}/{offset}",
                    )
