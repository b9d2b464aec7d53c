"""Write receipts for the events that Debezium has published, so that they count as sent and can be deleted.

An event is *unconfirmed* while no outcome is recorded for it. It gets its receipt only after Pillarbox has found its
record in Kafka. The connector's offset is not enough proof: Debezium silently skips events that are missing from the
transaction log or that it cannot decode.

All events up to the row ID ``outbox_cdc.first_id`` have a recorded outcome.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.brokers.consuming import StoredRecord, TopicReader
from pillarbox.cdc.state import read_log_state, read_mode
from pillarbox.db import clock, modes
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.queries import incidents
from pillarbox.db.raw_sql import fetch
from pillarbox.db.status_view import range_column
from pillarbox.errors import SourceMismatchError, SourceMissingError

IS_UNCONFIRMED: Final = (
    f"NOT EXISTS (SELECT 1 FROM outbox_receipt r WHERE r.id = e.id) AND ({range_column('last_id')}) IS NULL"
    " AND NOT EXISTS (SELECT 1 FROM outbox_parked p"
    " WHERE p.state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD', 'DISCARDED', 'CANCELED') AND p.id = e.id)"
)
"""The SQL condition that event ``e`` has no recorded outcome: no receipt, no ``outbox_receipt_range`` row, and no
``outbox_parked`` row (which marks it as failed, waiting or discarded)."""

CLOCK_SKEW: Final = timedelta(minutes=2)
"""Topics are searched by time. The clock of a Kafka Connect worker may be behind the database's clock by this much."""

_PAGE_SIZE: Final = 2_000
_VALID_EVENT_ID: Final = re.compile(r"[!-~]{1,36}")


class UnconfirmedEvent(NamedTuple):
    """An event without a recorded outcome (see `IS_UNCONFIRMED`). ``id`` is its row ID."""

    id: int
    event_id: str
    topic: str
    recorded_at: datetime


@dataclass(frozen=True, slots=True)
class SkippedEvents:
    """The number (``events``) and row ID range of the events that the connector skipped instead of publishing."""

    events: int
    first_id: int
    last_id: int


def write_receipts(
    transactions: Transactions, reader: TopicReader, highest_id: int
) -> tuple[int, SkippedEvents | None]:
    """Write receipts for the events up to ``highest_id`` that are in Kafka.

    The caller must first wait until the connector has read all of these events from the log.

    Returns:
        The number of new receipts, and the events that are not in Kafka. Those are also recorded in the database, where
        `pillarbox status` and `pillarbox debezium check` find them.
    """
    written = 0
    for topic, records in _read_topics(reader, _iterate_unconfirmed(transactions, highest_id)):
        written += transactions.write(partial(_insert_receipts, topic=topic, records=records, highest_id=highest_id))
    skipped = None
    for event in _iterate_unconfirmed(transactions, highest_id):
        count, first_id = (skipped.events, skipped.first_id) if skipped else (0, event.id)
        skipped = SkippedEvents(count + 1, first_id, event.id)
    transactions.write(partial(_write_progress, highest_id=highest_id, skipped=skipped))
    return written, skipped


def sample_overdue_events(connection: Connection, seconds: float) -> list[UnconfirmedEvent]:
    """Return up to one page of the newest unconfirmed events that were written more than ``seconds`` ago."""
    is_overdue = f"id > {_require_confirmed_id(connection):d} AND {clock.age(connection, 'recorded_at')} > {seconds:f}"
    page = f"SELECT id FROM outbox_event WHERE {is_overdue} ORDER BY id DESC LIMIT {_PAGE_SIZE}"
    ((first, last),) = fetch(connection, f"SELECT MIN(id), MAX(id) FROM ({page}) p")
    return [] if last is None else _read_unconfirmed(connection, f"e.id BETWEEN {first:d} AND {last:d}")


def find_missing_in_kafka(reader: TopicReader, events: Sequence[UnconfirmedEvent]) -> list[str]:
    """Return the IDs of the events that are not in their topics. This changes nothing."""
    missing = dict.fromkeys((event.topic, event.event_id) for event in events)
    for topic, records in _read_topics(reader, events):
        for record in records:
            missing.pop((topic, record.event_id), None)
        if not missing:
            break
    return [event_id for _, event_id in missing]


def read_confirmed_id(connection: Connection) -> int | None:
    """Return the row ID up to which all events have an outcome, or None if Debezium does not publish this outbox."""
    log_state = read_log_state(connection) if read_mode(connection) == modes.DEBEZIUM else None
    return None if log_state is None else log_state.first_id


def read_skipped(connection: Connection) -> SkippedEvents | None:
    """Return the events that the last `pillarbox debezium confirm` did not find in Kafka."""
    rows = incidents.newest(connection, incidents.DEBEZIUM_SKIPPED, 1)
    return SkippedEvents(rows[0].events, rows[0].first_id, rows[0].last_id) if rows else None


def _iterate_unconfirmed(transactions: Transactions, highest_id: int) -> Iterator[UnconfirmedEvent]:
    after: int | None = 0
    while after is not None:
        events, after = transactions.read(partial(_read_unconfirmed_page, after=after, highest_id=highest_id))
        yield from events


def _read_unconfirmed_page(
    connection: Connection, after: int, highest_id: int
) -> tuple[list[UnconfirmedEvent], int | None]:
    """Return the unconfirmed events on the page of rows that follows the row ID ``after``.

    The second result is the last row ID of that page, or None if there are no more rows.
    """
    after = max(after, _require_confirmed_id(connection))
    page = f"SELECT id FROM outbox_event WHERE id > {after:d} AND id <= {highest_id:d} ORDER BY id LIMIT {_PAGE_SIZE}"
    ((last,),) = fetch(connection, f"SELECT MAX(id) FROM ({page}) p")
    if last is None:
        return [], None
    return _read_unconfirmed(connection, f"e.id > {after:d} AND e.id <= {last:d}"), last


def _read_unconfirmed(connection: Connection, condition: str) -> list[UnconfirmedEvent]:
    columns = "e.id, e.event_id, e.destination, e.recorded_at"
    rows = fetch(
        connection, f"SELECT {columns} FROM outbox_event e WHERE {condition} AND {IS_UNCONFIRMED} ORDER BY e.id"
    )
    return [
        UnconfirmedEvent(row_id, event_id, topic, clock.aware(recorded_at))
        for row_id, event_id, topic, recorded_at in rows
    ]


def _read_topics(
    reader: TopicReader, events: Iterable[UnconfirmedEvent]
) -> Iterator[tuple[str, Sequence[StoredRecord]]]:
    """Read each topic of these events, from the time of its oldest event to its end."""
    oldest: dict[str, datetime] = {}
    for event in events:
        oldest[event.topic] = min(event.recorded_at, oldest.get(event.topic, event.recorded_at))
    for topic, since in oldest.items():
        try:
            offsets = reader.offsets(topic, since - CLOCK_SKEW)
        except SourceMissingError:
            offsets = {}  # The caller reports all events of this topic as missing.
        for records in reader.read(topic, offsets) if offsets else ():
            yield topic, records


def _insert_receipts(connection: Connection, topic: str, records: Sequence[StoredRecord], highest_id: int) -> int:
    """Insert a receipt for each unconfirmed event up to ``highest_id`` that is in ``records``. Return their number."""
    _lock_log_state(connection)
    # Records from other producers may have invalid event IDs. Ignore those IDs, because the database may be unable to
    # compare them with an ASCII column.
    by_id = {record.event_id: record for record in reversed(records) if _VALID_EVENT_ID.fullmatch(record.event_id)}
    if not by_id:
        return 0
    rows = fetch(
        connection,
        "SELECT e.id, e.event_id, e.destination FROM outbox_event e"
        f" WHERE e.event_id IN ({', '.join(['%s'] * len(by_id))}) AND {IS_UNCONFIRMED}",
        tuple(by_id),
    )
    matches = {
        row_id: by_id[event_id]
        for row_id, event_id, destination in rows
        if destination == topic and row_id <= highest_id
    }
    if not matches:
        return 0
    # An application that has not noticed the switch to Debezium yet still queues its events for relays in outbox_ready.
    # Delete those rows, because the events are published.
    connection.exec_driver_sql(
        "DELETE FROM outbox_ready WHERE partition_no IN (SELECT partition_no FROM outbox_partition)"
        f" AND destination_no = 0 AND id IN ({', '.join(map(str, matches))})"
    )
    values = ", ".join(
        f"({row_id:d}, 0, {clock.now(connection)}, 'debezium', 0, {record.partition:d}, {record.offset:d})"
        for row_id, record in sorted(matches.items())
    )
    connection.exec_driver_sql(
        "INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset)"
        f" VALUES {values}"
    )
    return len(matches)


def _write_progress(connection: Connection, highest_id: int, skipped: SkippedEvents | None) -> None:
    """Advance ``outbox_cdc.first_id``, but keep it below the first skipped event.

    A skipped event still has to be published, and the status view shows it as PENDING only if its row ID is higher.
    """
    _lock_log_state(connection)
    confirmed_id = skipped.first_id - 1 if skipped else highest_id
    connection.exec_driver_sql(f"UPDATE outbox_cdc SET first_id = {confirmed_id:d} WHERE first_id < {confirmed_id:d}")
    kind = incidents.DEBEZIUM_SKIPPED
    if skipped is None:
        incidents.remove(connection, kind)
    else:
        ids = (skipped.first_id, skipped.last_id)
        incidents.write(connection, kind, by="debezium confirm", events=skipped.events, ids=ids, incident_id=kind)


def _lock_log_state(connection: Connection) -> None:
    """Prevent the outbox from being switched from Debezium back to relays until the transaction ends.

    Raise SourceMismatchError if it has already been switched.
    """
    fetch(connection, "SELECT 1 FROM outbox_cdc FOR UPDATE")
    _require_confirmed_id(connection)


def _require_confirmed_id(connection: Connection) -> int:
    if (confirmed_id := read_confirmed_id(connection)) is None:
        raise SourceMismatchError(
            "The outbox was switched back to relays in the meantime.",
            fix="No action is needed. The relays publish the remaining events.",
        )
    return confirmed_id
