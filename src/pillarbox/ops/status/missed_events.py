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

from pillarbox.core.inbox.sql.gaps import read_starts
from pillarbox.core.retention.inbox_pruner import REDELIVERY_WINDOW
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.event_rows import read_highest_id
from pillarbox.db.sql.events import EventRow, get_by_row_ids
from pillarbox.events.destination import Destination
from pillarbox.ops.sql import inbox
from pillarbox.ops.sql.consumer_health import GRACE_SECONDS, ConsumerFacts
from pillarbox.ops.sql.snapshot import Facts, MissedEvents

# The newest 128 events, and fewer and fewer of the 160,000 before them.
_SAMPLE_DISTANCES: Final = {distance for step in range(128) for distance in (step, 10 * step * step)}

Read = Callable[[Callable[[Connection], Any]], Any]
"""Runs a query and returns its result, or None if the query fails."""


def add_missed_events(facts: Facts, read_outbox: Read, inboxes: Mapping[str, Read]) -> Facts:
    """Return the facts with the result of the comparison. The keys of `inboxes` are the databases' names."""
    consumers = [consumer for consumer in facts.consumers if _has_no_lag(consumer, facts)]
    if not (consumers and facts.has_outbox):
        return facts

    sample = read_outbox(partial(read_sample, now=facts.now))
    if not sample:
        return facts

    sent_between = facts.closed_at("consumer-missed-events"), facts.now - timedelta(seconds=GRACE_SECONDS)
    results = {}
    for consumer in consumers:
        read_inbox = inboxes[consumer.running[0].database]
        results[consumer.name, consumer.source] = _compare(
            consumer, sample, sent_between, read_outbox=read_outbox, read_inbox=read_inbox
        )

    return replace(facts, missed={key: result for key, result in results.items() if result is not None})


def _has_no_lag(consumer: ConsumerFacts, facts: Facts) -> bool:
    """Return True if the consumer has no lag in any queue that receives this source's destinations.

    An exchange can divide a destination between several queues of one consumer. An event may wait in any of them.
    """
    if not consumer.should_have_all_events:
        return False

    destinations = consumer.subscription.destinations if consumer.subscription else ()
    for other in facts.consumers:
        if other.name == consumer.name and other.subscription:
            shared_destinations = set(destinations) & set(other.subscription.destinations)
            if shared_destinations and not other.should_have_all_events:
                return False
    return True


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
    types = set.intersection(*(set(beat.report.event_types) for beat in consumer.running))

    events = []
    for event in sample:
        if event.event_type in types and any(destination.name in names for destination in event.destinations):
            events.append(event)

    if not events:
        return None

    event_ids = [event.event_id for event in events]
    received = read_inbox(partial(inbox.find_received, consumer=consumer.name, event_ids=event_ids))
    if not received:
        return None

    gaps = find_gaps(events, received, names)
    suspects = sorted({event for event, _ in gaps})
    deliveries = read_outbox(partial(read_deliveries, events=suspects)) if suspects else []
    starts = read_inbox(partial(read_starts, consumer=consumer.name)) if suspects else {}
    if deliveries is None or starts is None:
        return None

    after, before = sent_between
    missed: dict[str, MissedEvents] = {}
    for delivery in deliveries:
        if delivery.state != "SENT" or not delivery.at:
            continue
        if delivery.at >= before or (after and delivery.at < after):
            continue

        if delivery.at < starts.get(delivery.destination.name, delivery.at):  # skipped by start_at="latest"
            continue

        since = gaps.get((delivery.event, delivery.destination))
        if since:
            name = delivery.destination.name
            first = missed.get(
                name, MissedEvents(destination=name, events=0, example_id=delivery.event.event_id, since=since)
            )
            missed[name] = first._replace(events=first.events + 1, since=min(since, first.since))

    # RabbitMQ counts fetched messages late, or not at all. The events that seem to be missing may be those messages.
    missed_count = sum(group.events for group in missed.values())
    if 0 < missed_count <= sum(beat.report.buffered for beat in consumer.running):
        return None

    return list(missed.values())


def find_gaps(
    events: Sequence[EventRow], received: Collection[str], names: Collection[str]
) -> dict[tuple[EventRow, Destination], datetime]:
    """Return the events that a consumer lacks, although it received an earlier one with that type and routing key.

    That earlier event shows that the consumer had subscribed to such events. The result's values are its time.
    """
    last_received: dict[tuple[str, Destination], datetime] = {}
    gaps = {}
    for event in events:
        for destination in event.destinations:
            if destination.name not in names:
                continue

            if event.event_id in received:
                last_received[event.event_type, destination] = event.recorded_at
            elif since := last_received.get((event.event_type, destination)):
                gaps[event, destination] = since

    return gaps
