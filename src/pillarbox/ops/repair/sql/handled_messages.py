"""Find the messages of events that a consumer has handled, in a broker or in the outboxes.

The two `read_from` functions yield the messages of each key in the order in which they were first published.
They can yield an event more than once, and leave out the events that they cannot find.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from sqlalchemy import Connection, select

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import with_index
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import outbox_event, outbox_repair
from pillarbox.db.sql.deliveries import DeliveryState, read_deliveries
from pillarbox.db.sql.events import get_by_event_ids, in_list, to_message
from pillarbox.errors import SourceMissingError
from pillarbox.events.foreign import is_native
from pillarbox.events.ids import read_creation_time, read_event_id
from pillarbox.events.message import to_headers

_BATCH_SIZE: Final = 200
_BROKER_TIMEOUT: Final = 20.0
_CLOCK_MARGIN_SECONDS: Final = 3_600  # The application's clock is in the event ID, and may be ahead of the broker's.


class _Published(NamedTuple):
    """A published delivery that has reached the consumer through `source`."""

    delivery: DeliveryState
    source: str
    outbox: Transactions


def read_from_broker(
    broker: ResolvedBroker, sources: Sequence[str], event_ids: Collection[str]
) -> Iterator[IncomingMessage]:
    """Yield the stored messages of these events. Other producers' messages are left out."""
    # An event cannot be published before it is created, and most IDs contain that time.
    first_created = min(read_creation_time(event_id) or 0.0 for event_id in event_ids)
    since = None
    if first_created > _CLOCK_MARGIN_SECONDS:
        since = datetime.fromtimestamp(first_created - _CLOCK_MARGIN_SECONDS, UTC)

    for source in sources:
        with suppress(SourceMissingError):  # The events may all have come from the other sources.
            for message in broker.load("history")(source, since, timeout=_BROKER_TIMEOUT):
                if is_native(message.headers) and read_event_id(message.headers) in event_ids:
                    yield message


def read_from_outboxes(
    outboxes: Sequence[Transactions],
    sources: Sequence[str],
    may_route: Callable[[str, str], bool],
    event_ids: Collection[str],
) -> Iterator[IncomingMessage]:
    """Yield a message for each published delivery of these events, and each source that it may have reached."""
    published = []
    requeued_keys = set()
    for outbox in outboxes:
        for ids in chunked(sorted(event_ids), _BATCH_SIZE):
            for delivery, was_requeued in outbox.read(partial(_read_sent, event_ids=ids)):
                reached = [source for source in sources if may_route(delivery.destination.name, source)]
                published += [_Published(delivery, source, outbox) for source in reached]
                if was_requeued:
                    requeued_keys.add(delivery.event.key)

    def position(item: _Published) -> tuple[float, int]:
        # A scheduled event is published after newer ones, so the receipts have the order. A requeue replaces them.
        delivery = item.delivery
        if delivery.at is None or delivery.event.key in requeued_keys:
            return 0.0, delivery.event.id
        return delivery.at.timestamp(), delivery.event.id

    for outbox, group in groupby(sorted(published, key=position), lambda item: item.outbox):
        for batch in chunked(list(group), _BATCH_SIZE):
            yield from outbox.read(partial(_read_messages, batch=batch))


def was_any_requeued(outboxes: Sequence[Transactions], event_ids: Collection[str]) -> bool:
    """Return whether one of these events was requeued. A broker may then have it behind newer events of its key."""
    return any(
        was_requeued
        for outbox in outboxes
        for ids in chunked(sorted(event_ids), _BATCH_SIZE)
        for _, was_requeued in outbox.read(partial(_read_sent, event_ids=ids))
    )


def _read_sent(connection: Connection, event_ids: Sequence[str]) -> list[tuple[DeliveryState, bool]]:
    """Return the published deliveries of these events, and for each whether its event was ever requeued."""
    events = get_by_event_ids(connection, event_ids)
    if not events:
        return []

    repair = outbox_repair.c
    query = select(repair.id).where(in_list(repair.id, [event.id for event in events]), repair.action == "requeue")
    requeued = set(connection.scalars(with_index(query, outbox_repair, "pillarbox_repair_event")))

    deliveries = read_deliveries(connection, events)
    return [(delivery, delivery.event.id in requeued) for delivery in deliveries if delivery.state == "SENT"]


def _read_messages(connection: Connection, batch: Sequence[_Published]) -> list[IncomingMessage]:
    query = select(outbox_event).where(in_list(outbox_event.c.id, {item.delivery.event.id for item in batch}))
    by_row_id = {row.id: to_message(row) for row in connection.execute(with_index(query, outbox_event))}

    messages = []
    for delivery, source, _ in batch:
        message = by_row_id.get(delivery.event.id)
        if message is not None:  # Otherwise it has just been pruned.
            headers = dict(to_headers(message))
            messages.append(IncomingMessage(source, headers, message.payload, message.key, None, redelivered=True))
    return messages
