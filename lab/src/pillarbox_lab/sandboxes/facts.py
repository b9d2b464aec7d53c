"""Read all rows that a lab test has stored for a set of events, and group them into one `Facts` object per event.

The application's database (`shop`) has the business rows (`lab_alarm`) and the outbox. The consumers' database has the
inbox and the *effects*, which are the rows that the handlers wrote. A `Record` is a message in the broker.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import chain
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, bindparam, text

from pillarbox.db.dialects import dialect_of
from pillarbox_lab.model import EventId, Facts, NotVisible, Record, Row

_IDS_PER_QUERY: Final = 400  # old SQLite versions accept at most 999 parameters

_ALARM_SQL: Final = "SELECT event_id, device, raised_at FROM lab_alarm WHERE event_id IN :ids"
_EFFECT_SQL: Final = "SELECT event_id, id, consumer, made_at FROM lab_notification WHERE event_id IN :ids ORDER BY id"
_INBOX_SQL: Final = (
    "SELECT event_id, consumer, applied_at FROM pillarbox_inbox_event WHERE event_id IN :ids"
    " AND applied_at IS NOT NULL ORDER BY applied_at"
)
_STATUS_SQL: Final = (
    "SELECT e.event_id, CASE WHEN r.id <= p.in_flight_max_id AND p.leased_until > {now} THEN 'PROCESSING'"
    " WHEN r.id IS NOT NULL THEN 'PENDING' WHEN k.id IS NOT NULL THEN k.state WHEN s.id IS NOT NULL THEN 'SENT'"
    " ELSE 'ORPHAN' END AS status, e.event_type, e.event_key, e.destination, e.routing_key,"
    " COALESCE(r.attempts, k.attempts) AS retry_count, k.due_at AS next_retry_at, NULLIF(k.error, '') AS last_error,"
    " s.sent_at, s.relay AS sent_by, s.broker_partition, s.broker_offset, e.occurred_at, e.recorded_at, e.id"
    " FROM pillarbox_event e LEFT JOIN pillarbox_ready r ON r.id = e.id"
    " LEFT JOIN pillarbox_partition p ON p.partition_no = r.partition_no LEFT JOIN pillarbox_parked k ON k.id = e.id"
    " LEFT JOIN pillarbox_receipt s ON s.id = e.id WHERE e.event_id IN :ids ORDER BY e.id"
)
_RECEIPT_SQL: Final = (
    "SELECT e.event_id, r.destination_no, r.sent_at, r.relay, r.token, r.broker_partition, r.broker_offset"
    " FROM pillarbox_receipt r JOIN pillarbox_event e ON e.id = r.id WHERE e.event_id IN :ids ORDER BY r.sent_at"
)
_FAILURE_SQL: Final = (
    "SELECT e.event_id, p.destination_no, p.state, p.attempts, p.due_at, p.error, p.error_at FROM pillarbox_parked p"
    " JOIN pillarbox_event e ON e.id = p.id WHERE e.event_id IN :ids AND p.error <> '' ORDER BY p.error_at"
)
_REPLAY_SQL: Final = (
    "SELECT e.event_id, p.destination_no, p.action, p.acted_at, p.acted_by, p.reason, p.attempts, p.error"
    " FROM pillarbox_repair p JOIN pillarbox_event e ON e.id = p.id WHERE e.event_id IN :ids ORDER BY p.seq"
)


class _Query(NamedTuple):
    """An SQL query, the table name that reports show for its rows, and the column with each row's timestamp."""

    sql: str
    table: str
    time_column: str


_ALARM_QUERY: Final = _Query(_ALARM_SQL, "lab_alarm", "raised_at")
_OUTBOX_QUERY: Final = _Query(_STATUS_SQL, "pillarbox_event", "recorded_at")
_HISTORY_QUERIES: Final = (
    _Query(_FAILURE_SQL, "pillarbox_parked", "error_at"),
    _Query(_REPLAY_SQL, "pillarbox_repair", "acted_at"),
    _Query(_RECEIPT_SQL, "pillarbox_receipt", "sent_at"),
)
_INBOX_QUERY: Final = _Query(_INBOX_SQL, "pillarbox_inbox_event", "applied_at")
_EFFECT_QUERY: Final = _Query(_EFFECT_SQL, "lab_notification", "made_at")


def read_facts(
    shop: Connection, consumers: Connection, event_ids: Sequence[EventId], records: Sequence[Record] | NotVisible
) -> tuple[Facts, ...]:
    """Return the facts of ``event_ids`` in order, followed by those of events that appear only in ``records``.

    If a message has no ID header, the broker sandbox uses its position as the event ID, so it is a separate event.
    """
    records_by_event: dict[EventId, list[Record]] = defaultdict(list)
    for record in () if isinstance(records, NotVisible) else records:
        records_by_event[record.event_id].append(record)

    ids = tuple(dict.fromkeys(chain(event_ids, records_by_event)))
    alarms = _fetch_rows(shop, _ALARM_QUERY, ids)
    outbox = _fetch_rows(shop, _OUTBOX_QUERY, ids)
    histories = [_fetch_rows(shop, query, ids) for query in _HISTORY_QUERIES]
    inbox_records = _fetch_rows(consumers, _INBOX_QUERY, ids)
    effects = _fetch_rows(consumers, _EFFECT_QUERY, ids)
    return tuple(
        Facts(
            event_id,
            business=_first(alarms[event_id]),
            records=records if isinstance(records, NotVisible) else tuple(records_by_event[event_id]),
            outbox=_first(outbox[event_id]),
            history=tuple(
                sorted(chain.from_iterable(history[event_id] for history in histories), key=lambda row: row.at or 0.0)
            ),
            inbox_records=_by_consumer(inbox_records[event_id]),
            effects=_by_consumer(effects[event_id]),
        )
        for event_id in ids
    )


def _fetch_rows(connection: Connection, query: _Query, ids: Sequence[EventId]) -> Mapping[EventId, list[Row]]:
    grouped: dict[EventId, list[Row]] = defaultdict(list)
    statement = text(query.sql.format(now=dialect_of(connection).now)).bindparams(bindparam("ids", expanding=True))
    for chunk in _chunks(ids):
        for values in connection.execute(statement, {"ids": chunk}).mappings():
            columns = {name: _to_text(value) for name, value in values.items()}
            grouped[EventId(str(values["event_id"]))].append(
                Row(query.table, columns, _to_unix_time(values[query.time_column]))
            )

    return grouped


def _chunks(ids: Sequence[EventId]) -> Iterator[list[str]]:
    for start in range(0, len(ids), _IDS_PER_QUERY):
        yield [str(event_id) for event_id in ids[start : start + _IDS_PER_QUERY]]


def _first(rows: Sequence[Row]) -> Row | None:
    return rows[0] if rows else None


def _by_consumer(rows: Sequence[Row]) -> Mapping[str, tuple[Row, ...]]:
    grouped: dict[str, list[Row]] = defaultdict(list)
    for row in rows:
        grouped[row.columns["consumer"] or ""].append(row)
    return {consumer: tuple(consumer_rows) for consumer, consumer_rows in grouped.items()}


def _to_unix_time(timestamp: Any) -> float | None:
    """Convert a timestamp to Unix time. Drivers return an aware datetime, a naive datetime in UTC, or a string."""
    if timestamp is None:
        return None
    if isinstance(timestamp, str):
        timestamp = datetime.fromisoformat(timestamp)
    return float((timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=UTC)).timestamp())


def _to_text(value: Any) -> str | None:
    if value is None:
        return None
    if isinstance(value, datetime):
        return (value if value.tzinfo else value.replace(tzinfo=UTC)).astimezone(UTC).isoformat(timespec="microseconds")
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)
