"""The view ``outbox_status``. It is for people and reports; relays never read it.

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

from typing import Final, NamedTuple

from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, Dialect, dialect_of
from pillarbox.db.schema import MAX_RANGE_LENGTH
from pillarbox.events.partitions import PARTITIONS

VIEW: Final = "outbox_status"

DROP: Final = f"DROP VIEW IF EXISTS {VIEW}"

SELECT_GRANTEES: Final = (
    "SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END"
    f" FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = to_regclass('{VIEW}') AND a.privilege_type = 'SELECT'"
)
"""A PostgreSQL query for the roles that may read the view, quoted for use in GRANT."""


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

# Matches the hex encoding of valid UTF-8 (RFC 3629) without NUL. PostgreSQL's convert_from() raises an error for
# anything else, so a single binary payload would break every query on the view.
_UTF8_AS_HEX: Final = (
    "^(0[1-9a-f]|[1-7][0-9a-f]|(c[2-9a-f]|d[0-9a-f])[89ab][0-9a-f]|e0[ab][0-9a-f][89ab][0-9a-f]"
    "|(e[1-9abcef])([89ab][0-9a-f]){2}|ed[89][0-9a-f][89ab][0-9a-f]|f0[9ab][0-9a-f]([89ab][0-9a-f]){2}"
    "|f[123]([89ab][0-9a-f]){3}|f48[0-9a-f]([89ab][0-9a-f]){2})*$"
)
_IS_TEXT: Final = "(substr(e.content_type, 1, 16) = 'application/json' OR substr(e.content_type, 1, 5) = 'text/')"


class _Expressions(NamedTuple):
    """The parts of the view that differ between databases.

    Attributes:
        extra_destination: Extracts a destination's name (``{field}`` is 0) or routing key (``{field}`` is 1) from the
            column ``more_destinations``.
        payload_text: Decodes the payload, or is NULL if the payload is not text.
        null_number: A typed NULL. PostgreSQL and MySQL derive a column's type from all branches of a UNION.
    """

    extra_destination: str
    payload_text: str
    null_number: str


_EXPRESSIONS: Final = {
    POSTGRES: _Expressions(
        "CAST(e.more_destinations AS json) -> (w.destination_no - 1) ->> {field}",
        f"CASE WHEN encode(e.payload, 'hex') ~ '{_UTF8_AS_HEX}' THEN convert_from(e.payload, 'UTF8') END",
        "CAST(NULL AS bigint)",
    ),
    MYSQL: _Expressions(
        "NULLIF(JSON_UNQUOTE(JSON_EXTRACT(e.more_destinations, CONCAT('$[', w.destination_no - 1, '][{field}]'))),"
        " 'null')",
        f"CASE WHEN {_IS_TEXT} THEN CONVERT(e.payload USING utf8mb4) END",
        "CAST(NULL AS SIGNED)",
    ),
    SQLITE: _Expressions(
        "json_extract(e.more_destinations, '$[' || (w.destination_no - 1) || '][{field}]')",
        f"CASE WHEN {_IS_TEXT} THEN CAST(e.payload AS TEXT) END",
        "NULL",
    ),
}


def create(dialect_name: str) -> str:
    """Return the CREATE VIEW statement. On MySQL, which cannot roll back a DROP, it replaces an existing view."""
    dialect = dialect_of(dialect_name)
    branches = (_select_ready, _select_parked, _select_receipts, _select_remaining_events)
    verb = "CREATE" if dialect.has_transactional_ddl else "CREATE OR REPLACE"
    return f"{verb} VIEW {VIEW} AS\n" + "\nUNION ALL\n".join(branch(dialect) for branch in branches)


def _select_ready(dialect: Dialect) -> str:
    in_flight = f"w.id <= p.in_flight_max_id AND p.leased_until > {dialect.now}"
    return _select(
        dialect,
        source="outbox_ready w LEFT JOIN outbox_partition p ON p.partition_no = w.partition_no"
        " LEFT JOIN outbox_event e ON e.id = w.id",
        status=f"CASE WHEN {in_flight} THEN 'PROCESSING' ELSE 'PENDING' END",
        retry_count="w.attempts",
        locked_by=f"CASE WHEN {in_flight} THEN p.owner END",
        locked_until=f"CASE WHEN {in_flight} THEN p.leased_until END",
    )


def _select_parked(dialect: Dialect) -> str:
    return _select(
        dialect,
        source="outbox_parked w LEFT JOIN outbox_event e ON e.id = w.id",
        status="w.state",
        retry_count="w.attempts",
        next_retry_at="w.due_at",
        last_error="NULLIF(w.error, '')",
        last_error_at="CASE WHEN w.error <> '' THEN w.error_at END",
    )


def _select_receipts(dialect: Dialect) -> str:
    return _select(
        dialect,
        source="outbox_receipt w LEFT JOIN outbox_event e ON e.id = w.id",
        status="'SENT'",
        sent_at="w.sent_at",
        sent_by="w.relay",
        broker_partition="w.broker_partition",
        broker_offset="w.broker_offset",
    )


def _select_remaining_events(dialect: Dialect) -> str:
    """Select the events without a ready row, parked row or receipt."""
    # Most events have a receipt, so the WHERE clause looks for a receipt first.
    # outbox_ready has no index on the ID alone, so its primary key is searched once for each partition. The default
    # partition numbers are added as literals, so that the view stays correct if outbox_partition has been emptied.
    partitions = " UNION ".join(f"SELECT {number} AS partition_no" for number in range(PARTITIONS))
    partitions += " UNION SELECT partition_no FROM outbox_partition"
    return _select(
        dialect,
        source="(SELECT id, 0 AS destination_no FROM outbox_event) w JOIN outbox_event e ON e.id = w.id",
        status=STATUS_WITHOUT_ROWS,
        sent_at=range_column("sent_at"),
        sent_by=range_column("relay"),
        where=(
            "NOT EXISTS (SELECT 1 FROM outbox_receipt r WHERE r.id = w.id)\n"
            f"  AND NOT EXISTS (SELECT 1 FROM ({partitions}) p, outbox_ready r\n"
            "    WHERE r.partition_no = p.partition_no AND r.id = w.id)\n"
            "  AND NOT EXISTS (SELECT 1 FROM outbox_parked k\n"
            "    WHERE k.state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD', 'DISCARDED', 'CANCELED') AND k.id = w.id)"
        ),
    )


def _select(dialect: Dialect, *, source: str, status: str, where: str = "", **overrides: str) -> str:
    """Return one branch of the UNION. ``source`` must define the aliases ``e`` (event) and ``w`` (delivery)."""
    extra_destination, payload_text, null_number = _EXPRESSIONS[dialect]
    null_timestamp, null_text = dialect.cast_to_timestamp("NULL"), dialect.cast_to_text("NULL")
    destination, routing_key = extra_destination.format(field=0), extra_destination.format(field=1)
    columns = {
        "event_id": "e.event_id",
        "event_type": "e.event_type",
        "schema_version": "e.schema_version",
        "aggregate_type": "e.aggregate_type",
        "aggregate_id": "e.aggregate_id",
        "event_key": "e.event_key",
        "destination": f"CASE WHEN w.destination_no = 0 THEN e.destination ELSE {destination} END",
        "routing_key": f"CASE WHEN w.destination_no = 0 THEN e.routing_key ELSE {routing_key} END",
        "status": status,
        "retry_count": null_number,
        "next_retry_at": null_timestamp,
        "locked_by": null_text,
        "locked_until": null_timestamp,
        "sent_at": null_timestamp,
        "sent_by": null_text,
        "broker_partition": null_number,
        "broker_offset": null_number,
        "last_error": null_text,
        "last_error_at": null_timestamp,
        "occurred_at": "e.occurred_at",
        "recorded_at": "e.recorded_at",
        "content_type": "e.content_type",
        "payload_text": payload_text,
        "id": "w.id",
        "destination_no": "w.destination_no",
    } | overrides
    select_list = ",\n  ".join(f"{expression} AS {name}" for name, expression in columns.items())
    return f"SELECT\n  {select_list}\nFROM {source}" + (f"\nWHERE {where}" if where else "")
