"""Find the sources that are probably misspelled. RabbitMQ and Redis create a missing source, so nothing else fails.

A similar name is not enough, because the source may belong to another service that publishes rarely. The consumer must
also have a handler for the events of the similar destination.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from pillarbox.db.sql.backlog import read_known_destinations
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.ops.status.diagnose.events import find_intended
from pillarbox.ops.status.missed_events import Read, read_sample


def add_misspelled_sources(facts: Facts, read_outbox: Read) -> Facts:
    """Return the facts with the misspelled sources. The outbox is read only if there is a similar name."""
    subscribed = {(consumer.name, consumer.source) for consumer in facts.consumers}
    suspects = []
    for consumer in facts.consumers:
        if consumer.has_received_nothing:
            intended = find_intended(consumer.source, facts.destinations)
            if intended and (consumer.name, intended) not in subscribed:
                suspects.append((consumer, intended))

    if not suspects:
        return facts

    used_earlier = read_outbox(read_known_destinations) or ()
    sample = read_outbox(partial(read_sample, now=facts.now)) or ()
    published = {(destination.name, event.event_type) for event in sample for destination in event.destinations}

    misspelled = {}
    for consumer, intended in suspects:
        if consumer.source in used_earlier:
            continue

        handled_types = consumer.heartbeats[0].report.event_types
        if any((intended, event_type) in published for event_type in handled_types):
            misspelled[consumer.name, consumer.source] = intended

    return replace(facts, misspelled=misspelled)
