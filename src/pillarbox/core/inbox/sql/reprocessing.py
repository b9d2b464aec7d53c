"""Park events that a consumer has handled, so that they run again. The rules of ``parking.py`` apply.

A hold makes the later events of its key wait. That includes the messages in the broker and in a process's buffer, so
the order depends on neither the broker nor the consumer's backlog.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from sqlalchemy import Connection

from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.operator_actions import find_claimed
from pillarbox.core.inbox.sql.parking import NewEvent
from pillarbox.core.inbox.sql.records import delete_records
from pillarbox.db.raw_sql import execute
from pillarbox.errors import UnsafeRepairError


def park_again(connection: Connection, consumer: str, batches: Iterable[Sequence[NewEvent]]) -> None:
    """Replace the events' inbox records with parked events, in front of those that their keys have already parked.

    The consumer must be paused.

    Raises:
        UnsafeRepairError: A process still has a claim on one of the keys (PB-136).
    """
    seen = set[int]()
    last_waiting: dict[int, int] = {}  # For each hold that existed, the position of its last event.
    for batch in batches:
        hashes = {event.key_hash for event in batch} - seen
        seen |= hashes
        if find_claimed(connection, consumer, hashes):
            raise UnsafeRepairError(
                f"A process of {consumer!r} has not stored the results of its handlers yet. Nothing was changed.",
                fix="Repeat the command in a minute.",
            )

        last_waiting |= parking.read_positions(connection, consumer, hashes, "DESC")
        delete_records(connection, consumer, [event.event_id for event in batch])
        parking.park(connection, consumer, batch)

    for key_hash, position in last_waiting.items():
        _move_to_end(connection, consumer, key_hash, position)


def _move_to_end(connection: Connection, consumer: str, key_hash: int, last_position: int) -> None:
    """Move a hold's events up to ``last_position`` behind its others, and schedule the hold for its new first event."""
    end = parking.read_positions(connection, consumer, [key_hash], "DESC")[key_hash]
    if end == last_position:
        return

    sql = f"""
        UPDATE pillarbox_inbox_parked
        SET key_position = key_position + {end:d}
        WHERE key_hash = {key_hash:d} AND consumer = ? AND key_position <= {last_position:d}
    """
    execute(connection, sql, consumer)
    parking.advance_holds(connection, consumer, [key_hash])
