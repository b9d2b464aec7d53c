"""Find an outbox's consumers in the databases of the other configured outboxes.

Those databases also have unrelated consumers. Shards and tenants even use the same consumer names in each database.
An outbox's status therefore takes only the consumers that read its events, and that it has not found elsewhere.
"""

from __future__ import annotations

from collections.abc import Sequence

from pillarbox.brokers.registry import find_adapter
from pillarbox.errors import PillarboxError
from pillarbox.ops.queries.consumer_health import ConsumerFacts, combine
from pillarbox.ops.queries.snapshot import Facts
from pillarbox.ops.status.readers import InboxReader
from pillarbox.support.process.concurrency import map_concurrently


def may_have_consumers_elsewhere(facts: Facts) -> bool:
    """Return True if the broker lists a consumer whose heartbeats were not found, or if its list is incomplete."""
    lacks_heartbeats = any(not consumer.heartbeats for consumer in facts.consumers)
    return bool(facts.destinations) and (lacks_heartbeats or bool(facts.broker_problem))


def select_inboxes(facts: Facts, inboxes: Sequence[InboxReader]) -> list[InboxReader]:
    """Return the inboxes that have further consumers of the outbox, and restrict each reader to those consumers."""

    def find_names(inbox: InboxReader) -> set[str]:
        beats = inbox.read_heartbeats() if inbox.connect() else []
        candidates = combine(beats, subscriptions=(), schemes=set())
        return {candidate.name for candidate in candidates if _is_further_consumer(candidate, facts)}

    outcomes = map_concurrently(find_names, {inbox.name: inbox for inbox in inboxes})
    for inbox in inboxes:
        outcome = outcomes[inbox.name]
        if isinstance(outcome, PillarboxError):
            inbox.errors[inbox.name] = outcome
        else:
            inbox.only_consumers = outcome
    return [inbox for inbox in inboxes if inbox.only_consumers]


def _is_further_consumer(candidate: ConsumerFacts, facts: Facts) -> bool:
    if any(known.name == candidate.name and known.heartbeats for known in facts.consumers):
        return False

    for listed in facts.consumers:
        if listed.name == candidate.name or (listed.is_queue_only and listed.queue == candidate.queue):
            return True
    if not facts.broker_problem:
        return False

    adapter = find_adapter(candidate.heartbeats[0].report.broker)
    return adapter is None or any(adapter.may_route(name, candidate.source) for name in facts.destinations)
