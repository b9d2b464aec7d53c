"""Write receipts for the events that Debezium has published, so that they count as sent and can be deleted.

An event is *unconfirmed* while no outcome is recorded for it. It gets its receipt only after Pillarbox has found its
record in Kafka. The connector's offset is not enough proof: Debezium silently skips events that are missing from the
transaction log or that it cannot decode. The receipt replaces the ready row, as it does with a relay.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.brokers.consuming import StoredRecord, TopicReader
from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects.base import KeyIndex
from pillarbox.db.queries import incidents
from pillarbox.db.queries.event_rows import delete_rows, read_highest_id, read_partition_count
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.errors import PublisherMismatchError, SourceMissingError
from pillarbox.ops.debezium.switching import read_connector

IS_UNCONFIRMED: Final = (
    "NOT EXISTS (SELECT 1 FROM pillarbox_receipt r WHERE r.id = e.id)"
    " AND NOT EXISTS (SELECT 1 FROM pillarbox_parked p"
    " WHERE p.state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD', 'DISCARDED', 'CANCELED') AND p.id = e.id)"
)
"""The SQL condition that event ``e`` has neither a receipt nor a parked row."""

CLOCK_SKEW: Final = timedelta(minutes=2)
"""Topics are searched by time. The clock of a Kafka Connect worker may be behind the database's clock by this much."""

MAX_MISSING: Final = 10_000
"""How many of the events that Kafka does not have are listed at once."""

_PAGE_SIZE: Final = 2_000
_READY: Final = KeyIndex("pillarbox_ready", ("partition_no", "id", "destination_no"))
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


def write_receipts(transactions: Transactions, reader: TopicReader) -> int:
    """Replace the ready row of each event that is in Kafka with a receipt. Return the number of new receipts."""
    return sum(
        transactions.write(partial(_insert_receipts, topic=topic, records=records))
        for topic, records in _read_topics(reader, _iterate_unconfirmed(transactions))
    )


def list_unconfirmed(transactions: Transactions, highest_id: int) -> set[int]:
    """Return the row IDs of up to `MAX_MISSING` unconfirmed events that are not above ``highest_id``."""
    return set(
        islice((event.id for event in _iterate_unconfirmed(transactions) if event.id <= highest_id), MAX_MISSING)
    )


def record_skipped(connection: Connection, row_ids: Collection[int]) -> SkippedEvents | None:
    """Record which of these events are still unconfirmed, for `pillarbox status` and `pillarbox debezium check`."""
    _lock_connector(connection)
    kind, ids = incidents.DEBEZIUM_SKIPPED, []
    for chunk in chunked(sorted(row_ids), _PAGE_SIZE):
        ids += [event.id for event in _read_unconfirmed(connection, f"e.id IN ({', '.join(map(str, chunk))})")]
    if not ids:
        incidents.remove(connection, kind)
        return None
    incidents.write(connection, kind, by="debezium confirm", events=len(ids), ids=(ids[0], ids[-1]), incident_id=kind)
    return SkippedEvents(len(ids), ids[0], ids[-1])


def sample_overdue_events(connection: Connection, seconds: float) -> list[UnconfirmedEvent]:
    """Return up to one page of the newest unconfirmed events that were written more than ``seconds`` ago."""
    is_overdue = f"{clock.age(connection, 'recorded_at')} > {seconds:f}"
    page = f"SELECT id FROM pillarbox_event WHERE {is_overdue} ORDER BY id DESC LIMIT {_PAGE_SIZE}"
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


def read_skipped(connection: Connection) -> SkippedEvents | None:
    """Return the events that the last `pillarbox debezium confirm` did not find in Kafka."""
    rows = incidents.newest(connection, incidents.DEBEZIUM_SKIPPED, 1)
    return SkippedEvents(rows[0].events, rows[0].first_id, rows[0].last_id) if rows else None


def _iterate_unconfirmed(transactions: Transactions) -> Iterator[UnconfirmedEvent]:
    """Yield the unconfirmed events that exist now. The cost depends on their number, not on the size of the outbox."""
    highest_id = transactions.read(read_highest_id)
    for partition_no in range(transactions.read(read_partition_count)):
        after = 0
        while ids := transactions.read(partial(_read_ready_ids, partition_no=partition_no, after=after, to=highest_id)):
            yield from transactions.read(partial(_read_unconfirmed, condition=f"e.id IN ({', '.join(map(str, ids))})"))
            after = ids[-1]


def _read_ready_ids(connection: Connection, partition_no: int, after: int, to: int) -> list[int]:
    sql = f"SELECT id FROM pillarbox_ready WHERE partition_no = {partition_no:d} AND id > {after:d} AND id <= {to:d}"
    return [row_id for (row_id,) in fetch(connection, f"{sql} ORDER BY id LIMIT {_PAGE_SIZE}")]


def _read_unconfirmed(connection: Connection, condition: str) -> list[UnconfirmedEvent]:
    columns = "e.id, e.event_id, e.destination, e.recorded_at"
    rows = fetch(
        connection, f"SELECT {columns} FROM pillarbox_event e WHERE {condition} AND {IS_UNCONFIRMED} ORDER BY e.id"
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


def _insert_receipts(connection: Connection, topic: str, records: Sequence[StoredRecord]) -> int:
    """Insert a receipt for each unconfirmed event that is in ``records``. Return their number."""
    _lock_connector(connection)
    # Records from other producers may have invalid event IDs. Ignore those IDs, because the database may be unable to
    # compare them with an ASCII column.
    by_id = {record.event_id: record for record in reversed(records) if _VALID_EVENT_ID.fullmatch(record.event_id)}
    if not by_id:
        return 0
    rows = fetch(
        connection,
        "SELECT e.id, e.event_id, e.destination FROM pillarbox_event e"
        f" WHERE e.event_id IN ({', '.join(['%s'] * len(by_id))}) AND {IS_UNCONFIRMED}",
        tuple(by_id),
    )
    matches = {row_id: by_id[event_id] for row_id, event_id, destination in rows if destination == topic}
    if not matches:
        return 0
    # Delete by primary key. With a list of IDs, MySQL may scan the table and wait for the rows of open transactions.
    ready_keys = fetch(
        connection,
        "SELECT partition_no, id, destination_no FROM pillarbox_ready"
        f" WHERE partition_no IN ({', '.join(map(str, range(read_partition_count(connection))))})"
        f" AND destination_no = 0 AND id IN ({', '.join(map(str, matches))})",
    )
    delete_rows(connection, _READY, sorted(map(tuple, ready_keys)))
    values = ", ".join(
        f"({row_id:d}, 0, {clock.now(connection)}, 'debezium', 0, {record.partition:d}, {record.offset:d})"
        for row_id, record in sorted(matches.items())
    )
    connection.exec_driver_sql(
        "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset)"
        f" VALUES {values}"
    )
    return len(matches)


def _lock_connector(connection: Connection) -> None:
    """Keep the outbox from being switched back to relays until the transaction ends. Fail if it already was."""
    fetch(connection, "SELECT 1 FROM pillarbox_state FOR UPDATE")
    if read_connector(connection) is None:
        raise PublisherMismatchError(
            "The outbox was switched back to relays in the meantime.",
            fix="No action is needed. The relays publish the remaining events.",
        )
