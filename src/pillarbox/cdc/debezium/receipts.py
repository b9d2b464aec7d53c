"""Finding events in Kafka. An event gets its receipt only after its record has been read from its topic.

The connector's offset proves only that Debezium has passed a position in the log. It also passes events that the log
leaves out, or that it cannot decode, and it reports no error for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from pillarbox.brokers.consuming import StoredRecord, TopicReader
from pillarbox.cdc.debezium import sql as capture
from pillarbox.cdc.debezium.sql import Skipped, Unsettled
from pillarbox.db.transactions import Transactions
from pillarbox.errors import SourceMissingError

CLOCK_SKEW: Final = timedelta(minutes=2)
"""Topics are searched by time. The clock of a Connect worker may be behind the database's clock by this much."""


def write_receipts(tables: Transactions, browser: TopicReader, highest: int) -> tuple[int, Skipped | None]:
    """Write receipts for the events up to row ID ``highest`` that are in Kafka. The connector must have passed them.

    Returns the number of new receipts, and the events that are not in Kafka. Those are also recorded in the database,
    where `status` and `cdc check` find them.
    """
    written = 0
    for topic, records in _read_topics(browser, _unsettled(tables, highest)):
        written += tables.write(partial(capture.store_receipts, topic=topic, records=records, highest=highest))
    skipped = None
    for event in _unsettled(tables, highest):
        skipped = Skipped(skipped.events + 1, skipped.first_id, event.id) if skipped else Skipped(1, event.id, event.id)
    tables.write(partial(capture.store_progress, highest=highest, skipped=skipped))
    return written, skipped


def missing_from_kafka(browser: TopicReader, events: Sequence[Unsettled]) -> list[str]:
    """Return the IDs of those events that are not in their topics. Changes nothing."""
    missing = dict.fromkeys((event.topic, event.event_id) for event in events)
    for topic, records in _read_topics(browser, events):
        for record in records:
            missing.pop((topic, record.event_id), None)
        if not missing:
            break
    return [event_id for _, event_id in missing]


def _unsettled(tables: Transactions, highest: int) -> Iterator[Unsettled]:
    after: int | None = 0
    while after is not None:
        events, after = tables.read(partial(capture.unsettled_page, after=after, highest=highest))
        yield from events


def _read_topics(browser: TopicReader, events: Iterable[Unsettled]) -> Iterator[tuple[str, Sequence[StoredRecord]]]:
    """Read each topic of these events, from the time of its oldest event to its end."""
    oldest: dict[str, datetime] = {}
    for event in events:
        oldest[event.topic] = min(event.recorded_at, oldest.get(event.topic, event.recorded_at))
    for topic, since in oldest.items():
        try:
            offsets = browser.offsets(topic, since - CLOCK_SKEW)
        except SourceMissingError:
            offsets = {}  # the caller reports all events of this topic as missing
        for records in browser.read(topic, offsets) if offsets else ():
            yield topic, records
