"""The view ``outbox_status``. It is for people and reports; relays never read it.

The scripts in ``migrations/sql`` define the view. This module has the parts of its SQL that other queries need.

The view has one row for each delivery. With CDC, one ``outbox_receipt_range`` row replaces many receipts.

The column ``status`` is one of:

* ``PENDING``: The delivery can be published now, from ``outbox_ready`` or from the transaction log.
* ``PROCESSING``: It may be on its way to the broker. The relay ``locked_by`` owns its partition until ``locked_until``.
* ``RETRY``: It failed with ``last_error`` and will be retried at ``next_retry_at``.
* ``SCHEDULED``: It must not be published before ``next_retry_at``.
* ``HELD``: It waits for an earlier event with the same key or destination. ``last_error`` names the earlier one.
* ``DEAD``: It failed with ``last_error`` and will not be retried unless an operator replays it.
* ``DISCARDED``: An operator discarded it.
* ``CANCELED``: It was canceled while it was scheduled, and has never been published.
* ``SENT``: The broker confirmed it (it has a receipt). Some brokers report ``broker_partition`` and ``broker_offset``.
* ``ORPHAN``: The event has no ready row, parked row or receipt. Another program wrote it, or a row was deleted by hand.

A column is NULL where it does not apply. Filter by ``event_id`` or select only the columns that you need. Otherwise
the server decodes ``payload_text`` for every row, and scans all events to find those with the status ``ORPHAN``.
"""

from __future__ import annotations

from typing import Final

from pillarbox.db.schema import MAX_RANGE_LENGTH

VIEW: Final = "outbox_status"


def range_column(column: str) -> str:
    """Return SQL for a column of the ``outbox_receipt_range`` row that covers the event ``e``, or NULL."""
    # The subquery joins outbox_event again, because MySQL can limit an index scan with values from a join, but not with
    # values from an outer query. log_key_hash is set only for events that are published from the transaction log.
    # Row IDs can be reused after a restore, so an old range may cover a new event. The COALESCE ignores such a range by
    # comparing the ID of the range's last event or, if that event was deleted, by comparing timestamps.
    return (
        f"CASE WHEN e.log_key_hash IS NOT NULL THEN (SELECT g.{column} FROM outbox_event o JOIN outbox_receipt_range g"
        f" ON g.last_id BETWEEN o.id AND o.id + {MAX_RANGE_LENGTH} WHERE o.id = e.id AND g.first_id <= o.id"
        " AND COALESCE((SELECT z.event_id FROM outbox_event z WHERE z.id = g.last_id) = g.event_id,"
        " o.recorded_at <= g.sent_at) LIMIT 1) END"
    )


IS_PENDING_IN_LOG: Final = "e.log_key_hash IS NOT NULL AND e.id > (SELECT first_id FROM outbox_cdc)"
"""A SQL condition that is true if the event ``e`` may still be waiting in the transaction log."""

STATUS_WITHOUT_ROWS: Final = (
    f"CASE WHEN {range_column('last_id')} IS NOT NULL THEN 'SENT'"
    f" WHEN {IS_PENDING_IN_LOG} THEN 'PENDING' ELSE 'ORPHAN' END"
)
"""SQL for the status of an event ``e`` that has no ready row, parked row or receipt."""
