"""Write receipts for the events that Debezium has published, so that they count as sent and can be deleted.

An event is *unconfirmed* while no outcome is recorded for it. It gets its receipt only after Pillarbox has found its
record in Kafka. The connector's offset is not enough proof: Debezium silently skips events that are missing from the
transaction log or that it cannot decode. The receipt replaces the ready row, as it does with a relay.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from sqlalchemy import Connection

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.relay.sql.debezium import IS_UNCONFIRMED, insert_receipts, lock_connector
from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.sql import incidents
from pillarbox.db.sql.event_rows import read_highest_id, read_partition_count
from pillarbox.errors import BrokerMisconfiguredError, SourceMissingError
from pillarbox.ops.debezium.sql.contents import find_differences, read_contents
from pillarbox.support.text.logs import get_logger
from pillarbox.support.text.wording import counted

if TYPE_CHECKING:
    from pillarbox.brokers.kafka.reader import WholeRecord

_log = get_logger("pillarbox.debezium")

CLOCK_SKEW: Final = timedelta(minutes=2)
"""Topics are searched by time. The clock of a Kafka Connect worker may be behind the database's clock by this much."""

MAX_MISSING: Final = 10_000
"""How many of the events that Kafka does not have are listed at once."""

_PAGE_SIZE: Final = 2_000


class RecordReader(Protocol):
    """The methods of `KafkaTopicReader` that the commands use. Only some of the commands need the ``kafka`` extra."""

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]: ...

    def read_whole(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[WholeRecord]]: ...

    def close(self) -> None: ...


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


def write_receipts(transactions: Transactions, broker: ResolvedBroker, reader: RecordReader) -> int:
    """Replace the ready row of each event that is in Kafka with a receipt. Return the number of new receipts.

    The connector creates missing topics with the brokers' default settings. A topic that could lose its events gets no
    receipts, and causes a BrokerMisconfiguredError (PB-170) after the other topics are done.
    """
    from pillarbox.ops.debezium.topics import require_usable_topics  # It needs Kafka's client.

    written = 0
    refusal = None
    for topic, batches in groupby(_read_topics(reader, _iterate_unconfirmed(transactions)), key=itemgetter(0)):
        try:
            require_usable_topics(broker, [topic], "Some events got no receipt, so they stay in the outbox")
        except BrokerMisconfiguredError as error:
            refusal = error
            continue

        for _, records in batches:
            intact = transactions.read(partial(_drop_altered, topic=topic, records=records))
            stored = [record.stored for record in intact]
            written += transactions.write(partial(insert_receipts, topic=topic, records=stored))

    if refusal:
        raise refusal
    return written


def _drop_altered(connection: Connection, topic: str, records: Sequence[WholeRecord]) -> Sequence[WholeRecord]:
    """Return the records that prove that their events were published, and warn about those that differ from them."""
    if connection.dialect.name == "postgresql":
        return records  # Its log describes the table's columns, so Debezium cannot mistake one for another.

    events = read_contents(connection, records)
    intact = []
    altered = []
    for record in records:
        event = events.get(record.stored.event_id)
        if event is None:
            continue

        differences = find_differences(record, event)
        if differences:
            altered.append((record.stored, differences))
        else:
            intact.append(record)

    if altered:
        example, differences = altered[0]
        _log.warning(
            "ignoring %s in the topic %s with other contents than in the outbox; for example, event %s"
            " (partition %d, offset %d) differs in: %s",
            counted(len(altered), "record"),
            topic,
            example.event_id,
            example.partition,
            example.offset,
            ", ".join(differences),
        )

    return intact


def list_unconfirmed(transactions: Transactions, highest_id: int) -> set[int]:
    """Return the row IDs of up to `MAX_MISSING` unconfirmed events that are not above ``highest_id``."""
    row_ids = (event.id for event in _iterate_unconfirmed(transactions) if event.id <= highest_id)
    return set(islice(row_ids, MAX_MISSING))


def record_skipped(connection: Connection, row_ids: Collection[int]) -> SkippedEvents | None:
    """Record which of these events are still unconfirmed, for `pillarbox status` and `pillarbox debezium check`."""
    lock_connector(connection)
    kind = incidents.DEBEZIUM_SKIPPED
    ids = []
    for chunk in chunked(sorted(row_ids), _PAGE_SIZE):
        condition = f"e.id IN ({', '.join(map(str, chunk))})"
        ids += [event.id for event in _read_unconfirmed(connection, condition)]

    if not ids:
        incidents.remove(connection, kind)
        return None

    incidents.write(connection, kind, by="debezium confirm", events=len(ids), ids=(ids[0], ids[-1]), incident_id=kind)
    return SkippedEvents(events=len(ids), first_id=ids[0], last_id=ids[-1])


def sample_overdue_events(connection: Connection, seconds: float) -> list[UnconfirmedEvent]:
    """Return up to one page of the newest unconfirmed events that were written more than ``seconds`` ago."""
    is_overdue = f"{clock.age(connection, 'recorded_at')} > {seconds:f}"
    page = f"SELECT id FROM pillarbox_event WHERE {is_overdue} ORDER BY id DESC LIMIT {_PAGE_SIZE}"
    [(first, last)] = fetch(connection, f"SELECT MIN(id), MAX(id) FROM ({page}) p")
    if last is None:
        return []

    return _read_unconfirmed(connection, f"e.id BETWEEN {first:d} AND {last:d}")


def find_missing_in_kafka(reader: RecordReader, events: Sequence[UnconfirmedEvent]) -> list[str]:
    """Return the IDs of the events that are not in their topics. This changes nothing."""
    missing = dict.fromkeys((event.topic, event.event_id) for event in events)
    for topic, records in _read_topics(reader, events):
        for record in records:
            missing.pop((topic, record.stored.event_id), None)
        if not missing:
            break

    return [event_id for _, event_id in missing]


def read_skipped(connection: Connection) -> SkippedEvents | None:
    """Return the events that the last `pillarbox debezium confirm` did not find in Kafka."""
    rows = incidents.newest(connection, incidents.DEBEZIUM_SKIPPED, 1)
    if not rows:
        return None

    incident = rows[0]
    return SkippedEvents(events=incident.events, first_id=incident.first_id, last_id=incident.last_id)


def _iterate_unconfirmed(transactions: Transactions) -> Iterator[UnconfirmedEvent]:
    """Yield the unconfirmed events that exist now. The cost depends on their number, not on the size of the outbox."""
    highest_id = transactions.read(read_highest_id)
    for partition_no in range(transactions.read(read_partition_count)):
        after = 0
        while ids := transactions.read(partial(_read_ready_ids, partition_no=partition_no, after=after, to=highest_id)):
            condition = f"e.id IN ({', '.join(map(str, ids))})"
            yield from transactions.read(partial(_read_unconfirmed, condition=condition))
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
    reader: RecordReader, events: Iterable[UnconfirmedEvent]
) -> Iterator[tuple[str, Sequence[WholeRecord]]]:
    """Read each topic of these events, from the time of its oldest event to its end."""
    oldest: dict[str, datetime] = {}
    for event in events:
        oldest[event.topic] = min(event.recorded_at, oldest.get(event.topic, event.recorded_at))

    for topic, since in oldest.items():
        try:
            offsets = reader.offsets(topic, since - CLOCK_SKEW)
        except SourceMissingError:
            offsets = {}  # The caller reports all events of this topic as missing.

        if offsets:
            for records in reader.read_whole(topic, offsets):
                yield topic, records
