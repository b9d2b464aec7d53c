"""Cancel a scheduled event in the caller's transaction.

A scheduled event has a SCHEDULED row in ``pillarbox_parked`` for each destination. A relay never publishes such a row
directly: it first locks the row and moves it to ``pillarbox_ready``. Canceling updates the same row, so the database
lets only one of the two succeed.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final
from uuid import UUID

from pillarbox.core.outbox.sql.insert import Executor
from pillarbox.db import modes
from pillarbox.db.dialects import dialect_of
from pillarbox.db.sql.event_rows import count_destinations
from pillarbox.errors import InvalidEventIdError, UnsupportedWithDebeziumError

CANCELED_IN_KEY: Final = "pillarbox.canceled"
"""In ``Connection.info``: the outboxes in which `Outbox.cancel` was called. The event recorder for tests reads them."""

_IS_CANCELABLE: Final = "state IN ('SCHEDULED', 'CANCELED')"
_WHERE_ROW: Final = f"WHERE partition_no = ? AND key_hash = ? AND id = ? AND destination_no = ? AND {_IS_CANCELABLE}"

_MAX_QUOTED_LENGTH: Final = 80  # how many characters of a value an error message shows


class CancelResult(StrEnum):
    """The result of canceling an event. In a condition, only ``CANCELED`` is true.

    Attributes:
        CANCELED: If your transaction commits, the event is never published. An event that was already canceled also
            has this result.
        TOO_LATE: Nothing was changed. A relay has queued or published the event, or the event was never scheduled.
        NOT_FOUND: The outbox has no event with this ID. The event may have been published and then pruned. At
            REPEATABLE READ, MySQL's default, this includes an event that committed after your transaction's first read.

    Example:
        if not outbox.cancel(session, invoice.reminder_id):
            log.info("the reminder for invoice %s may have been sent", invoice.id)
    """

    CANCELED = "canceled"
    TOO_LATE = "too_late"
    NOT_FOUND = "not_found"

    def __bool__(self) -> bool:
        return self is CancelResult.CANCELED


def cancel_scheduled(executor: Executor, dialect_name: str, event_id: UUID | str) -> CancelResult:
    """Cancel the event for all its destinations, or for none. See `Outbox.cancel`."""
    try:
        event_id = str(UUID(str(event_id)))
    except ValueError as error:
        fix = "Pass the `id` of the result of add()."
        raise InvalidEventIdError(f"{str(event_id)[:_MAX_QUOTED_LENGTH]!r} is not an event ID.", fix=fix) from error

    events = executor.fetch_all(
        "SELECT id, more_destinations, (SELECT mode FROM pillarbox_meta WHERE singleton = 1) FROM pillarbox_event"
        " WHERE event_id = ?",
        (event_id,),
    )
    if not events:
        return CancelResult.NOT_FOUND

    row_id, more_destinations, mode = events[0]
    if mode == modes.DEBEZIUM:
        raise UnsupportedWithDebeziumError("Debezium publishes every event immediately, so none can be canceled.")

    keys = executor.fetch_all(
        f"SELECT partition_no, key_hash, id, destination_no FROM pillarbox_parked WHERE {_IS_CANCELABLE} AND id = ?",
        (row_id,),
    )
    keys = sorted(tuple(key) for key in keys)
    if len(keys) != count_destinations(more_destinations):
        return CancelResult.TOO_LATE

    # The first update only locks the rows, and shows whether a relay has moved one of them since the query. SELECT FOR
    # UPDATE would not do that on SQLite.
    dialect = dialect_of(dialect_name)
    lock = f"{dialect.no_snapshot_check}UPDATE pillarbox_parked SET error_at = {dialect.now} {_WHERE_ROW}"
    for key in keys:
        if not executor.execute_count(lock, key):
            return CancelResult.TOO_LATE

    for key in keys:
        executor.execute_count(f"UPDATE pillarbox_parked SET state = 'CANCELED', due_at = NULL {_WHERE_ROW}", key)

    return CancelResult.CANCELED
