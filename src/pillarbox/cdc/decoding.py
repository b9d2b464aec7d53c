"""Build events from the ``outbox_event`` rows of the transaction log. Shared by the PostgreSQL and MySQL decoders."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any

from pillarbox.cdc.interface import LoggedEvent
from pillarbox.events.message import Message

Unpack = Callable[[bytes], tuple[int]]
new_tuple: Any = tuple.__new__  # This is faster than the constructor of a named tuple.


def decode_columns(values: list[Any], int4: Unpack, int8: Unpack, occurred_at: datetime, xid: int = 0) -> LoggedEvent:
    """Build an event from the raw bytes of its columns (None for NULL).

    ``int4`` and ``int8`` unpack 4-byte and 8-byte integers. ``xid`` is PostgreSQL's transaction ID, or 0 on MySQL.
    """
    row_id, event_id, event_type, version, aggregate_type, aggregate_id, key, destination = values[:8]
    routing_key, more_destinations, headers, content_type, payload, _, key_hash = values[8:15]
    message = (
        event_id.decode(),
        event_type.decode(),
        int4(version)[0],
        None if aggregate_type is None else aggregate_type.decode(),
        None if aggregate_id is None else aggregate_id.decode(),
        None if key is None else key.decode(),
        occurred_at,
        None if headers is None else headers.decode(),
        content_type.decode(),
        bytes(payload),
        destination.decode(),
        None if routing_key is None else routing_key.decode(),
    )
    key_hash = None if key_hash is None else int8(key_hash)[0]
    more = None if more_destinations is None else more_destinations.decode()
    return LoggedEvent(int8(row_id)[0], key_hash, new_tuple(Message, message), more, xid)
