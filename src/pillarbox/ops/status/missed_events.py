"""Find events that were published, but that a consumer without lag has never received.

This happens if the broker deletes messages while a consumer is stopped, or if someone purges a queue or moves an
offset. The broker then reports no lag, so only the outbox and the inbox show the loss. `status` compares a sample of
events, and `pillarbox reconcile` compares all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.core.retention.inbox_pruner import REDELIVERY_WINDOW
from pillarbox.db.queries.deliveries import read_deliveries
from pillarbox.db.queries.event_rows import read_highest_id
from pillarbox.db.queries.events import EventRow, get_by_row_ids
from pillarbox.events.destination import Destination
from pillarbox.ops.queries import inbox
from pillarbox.ops.queries.consumer_health import GRACE_SECONDS, ConsumerFacts
from pillarbox.ops.queries.snapshot import Facts, MissedEvents

# The newest 128 events, and fewer and fewer of the 160,000 before them.
_SAMPLE_DISTANCES: Final = {distance for step in range(128) for distance in (step, 10 * step * step)}

Read = Callable[[Callable[[Connection], Any]], Any]
"""Runs a query and returns its result, or None if the query fails."""


def add_missed_events(facts: Facts, read_outbox: Read, inboxes: Mapping[str, Read]) -> Facts:
    """Return the facts with the result of the comparison. The keys of `inboxes` are the databases' names."""
    consumers = [consumer for consumer in facts.consumers if _has_no_lag(consumer, facts)]
    if not (consumers and facts.has_outbox) or not (sample := read_outbox(partial(read_sample, now=facts.now))):
        return facts

    sent_between = facts.closed_at("consumer-missed-events"), facts.now - timedelta(seconds=GRACE_SECONDS)
    results = {
        (consumer.name, consumer.source): _compare(
            consumer, sample, sent_between, read_outbox, inboxes[consumer.running[0].database]
        )
        for consumer in consumers
    }
    return replace(facts, missed={key: result for key, result in results.items() if result is not None})


def _has_no_lag(consumer: ConsumerFacts, facts: Facts) -> bool:
    """An exchange can divide a destination between several queues of one consumer. An event may wait in any of them."""
    destinations = set(consumer.subscription.destinations if consumer.subscription else ())
    return consumer.should_have_all_events and all(
        other.should_have_all_events
        for other in facts.consumers
        if other.name == consumer.name and other.subscription and destinations & {*other.subscription.destinations}
    )


def read_sample(connection: Connection, now: datetime) -> list[EventRow]:
    """Return the sample, oldest first. Omit old events, whose inbox records may have been pruned."""
    newest = read_highest_id(connection)
    events = get_by_row_ids(connection, [newest - distance for distance in _SAMPLE_DISTANCES if distance < newest])
    return sorted(event for event in events if (now - event.recorded_at).total_seconds() < REDELIVERY_WINDOW)


def _compare(
    consumer: ConsumerFacts,
    sample: Sequence[EventRow],
    sent_between: tuple[datetime | None, datetime],
    read_outbox: Read,
    read_inbox: Read,
) -> list[MissedEvents] | None:
    """Return the missed events by destination, or None if the sample proves nothing about this consumer."""
    names = consumer.subscription.destinations if consumer.subscription else ()
    types = set.intersection(*({*beat.report.event_types} for beat in consumer.running))
    events = [
        event
        for event in sample
        if event.event_type in types and any(destination.name in names for destination in event.destinations)
    ]
    event_ids = [event.event_id for event in events]
    received = events and read_inbox(partial(inbox.find_received, consumer=consumer.name, event_ids=event_ids))
    if not received:
        return None

    gaps = find_gaps(events, received, names)
    suspects = sorted({event for event, _ in gaps})
    deliveries = read_outbox(partial(read_deliveries, events=suspects)) if suspects else []
    if deliveries is None:
        return None

    (after, before), missed = sent_between, dict[str, MissedEvents]()
    for delivery in deliveries:
        is_due = (
            delivery.state == "SENT" and delivery.at and delivery.at < before and not (after and delivery.at < after)
        )
        if is_due and (since := gaps.get((delivery.event, delivery.destination))):
            name = delivery.destination.name
            first = missed.get(name, MissedEvents(name, 0, delivery.event.event_id, since))
            missed[name] = first._replace(events=first.events + 1, since=min(since, first.since))

    # RabbitMQ counts fetched messages late, or not at all. The events that seem to be missing may be those messages.
    if 0 < sum(group.events for group in missed.values()) <= sum(beat.report.buffered for beat in consumer.running):
        return None

    return [*missed.values()]


def find_gaps(
    events: Sequence[EventRow], received: Collection[str], names: Collection[str]
) -> dict[tuple[EventRow, Destination], datetime]:
    """Return the events that a consumer lacks, although it received an earlier one with that type and routing key.

    That earlier event shows that the consumer had subscribed to such events. The result's values are its time.
    """
    last_received: dict[tuple[str, Destination], datetime] = {}
    gaps = {}
    for event in events:
        for destination in (destination for destination in event.destinations if destination.name in names):
            if event.event_id in received:
                last_received[event.event_type, destination] = event.recorded_at
            elif since := last_received.get((event.event_type, destination)):
                gaps[event, destination] = since

    return gaps
