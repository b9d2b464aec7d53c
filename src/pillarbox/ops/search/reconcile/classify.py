"""Decide whether the observations of one event (its occurrences in each system) are consistent. This does no I/O.

The outbox is read before the broker. So if an event has a receipt and the broker does not have it, the event is lost
and not merely in flight.

A consumer's watermark is the publish time of the latest event that the consumer has applied (processed). An
observation's `name` is its topic or its consumer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from uuid import UUID

from pillarbox.events.ids import read_creation_time
from pillarbox.ops.search.reconcile.discrepancies import Discrepancy, DiscrepancyKind
from pillarbox.ops.search.reconcile.sql.scratch import Observation, Route


class BenignReason(StrEnum):
    """A legitimate reason for an event to be missing from a system."""

    IN_FLIGHT = "in_flight"
    DISCARDED = "discarded"
    CANCELED = "canceled"
    ERASED = "erased"
    OTHER_OUTBOX = "other_outbox"
    EXPIRED = "expired"
    MAYBE_PRUNED = "maybe_pruned"


@dataclass(frozen=True, slots=True)
class TopicState:
    """A topic that was read to its end.

    Attributes:
        retained: The offsets that each partition still had after the topic was read.
        compacted: True if the broker compacts the topic.
        expired_before: Retention may have removed the records from before this Unix time.
    """

    retained: Mapping[int, range]
    compacted: bool = False
    expired_before: float = 0.0


@dataclass(frozen=True, slots=True)
class ConsumerState:
    """A consumer whose inbox was read to its end.

    Attributes:
        routes: The consumer is expected to apply the events of these routes.
        watermarks: The consumer's watermark for each topic and partition, as a Unix time.
    """

    routes: Set[Route] = frozenset()
    watermarks: Mapping[tuple[str, int], float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Expectations:
    """The systems that were read completely, and which events each of them should have.

    Attributes:
        in_flight_after: Consumers may still be processing events that were published after this Unix time.
        pruned_before: Events from before this Unix time may have been pruned from the outbox.
        business_types: Events with these (type, routing key) pairs should have a business row (`--business`).
        unrelated_consumers: Consumers that read only from other outboxes.
        task_workers: The names that `@once` records. Workers also run tasks that were not sent through the outbox.
    """

    in_flight_after: float
    pruned_before: float = 0.0
    topics: Mapping[str, TopicState] = field(default_factory=dict)
    consumers: Mapping[str, ConsumerState] = field(default_factory=dict)
    business_types: Set[tuple[str, str]] = frozenset()
    unrelated_consumers: Set[str] = frozenset()
    task_workers: Set[str] = frozenset()


Results = Iterator[Discrepancy | BenignReason]


def classify_event(observations: Sequence[Observation], expected: Expectations) -> Results:
    """Check an event that is in the outbox. A missing event is reported only for the first system that lacks it."""
    deliveries = _filter_by_system(observations, "outbox")
    needs_business_row = (deliveries[0].event_type, deliveries[0].routing_key) in expected.business_types
    if needs_business_row and not _filter_by_system(observations, "business"):
        yield Discrepancy(DiscrepancyKind.NO_BUSINESS_ROW, deliveries[0].event_id, "business", deliveries[0].event_type)

    reached_broker = []
    for delivery in deliveries:
        if delivery.state == "SENT":
            result = _check_broker(delivery, observations, expected.topics.get(delivery.name))
        else:
            result = _classify_unpublished(delivery)

        if result is not None:
            yield result
        if result is None or result is BenignReason.EXPIRED:
            reached_broker.append(delivery)

    yield from _check_consumers(reached_broker, observations, expected)

    places = {(observation.system, observation.name) for observation in observations}
    if len(places) < len(observations):
        yield from _find_duplicates(observations)


def classify_unknown_event(observations: Sequence[Observation], expected: Expectations) -> Results:
    """Check an event ID that is not in any outbox. The caller has searched the outboxes again after all other reads."""
    event_id = observations[0].event_id
    added_no_later_than = _creation_time_upper_bound(observations)
    if _parse_uuid(event_id) is None and not _filter_by_system(observations, "business"):
        # Outboxes use only UUIDs, so this ID is either a custom inbox key or the ID of another producer's message.
        return

    in_consumers = all(seen.system in ("inbox", "parked", "effect") for seen in observations)
    in_task_workers = in_consumers and all(seen.name in expected.task_workers for seen in observations)
    if in_task_workers and read_creation_time(event_id) is None:
        return  # The outbox's own task IDs have a timestamp. This one is from a scheduler, a chain or a plain call.

    if in_consumers and all(seen.name in expected.unrelated_consumers for seen in observations):
        yield BenignReason.OTHER_OUTBOX
    elif added_no_later_than is not None and added_no_later_than < expected.pruned_before:
        yield BenignReason.MAYBE_PRUNED
    elif downstream := [observation for observation in observations if observation.system != "business"]:
        where = ", ".join(dict.fromkeys(observation.name for observation in downstream))
        # A ghost is an event that the broker or a consumer has, although no outbox has it.
        yield Discrepancy(DiscrepancyKind.GHOST, event_id, where, "; ".join(map(_describe, observations[:10])))
    else:
        yield Discrepancy(DiscrepancyKind.NO_EVENT, event_id, "business", f"rows: {len(observations)}")


def _filter_by_system(observations: Sequence[Observation], system: str) -> list[Observation]:
    return [observation for observation in observations if observation.system == system]


def _classify_unpublished(delivery: Observation) -> Discrepancy | BenignReason:
    if delivery.state in ("ORPHAN", "DEAD"):
        kind = DiscrepancyKind(delivery.state.lower())
        return Discrepancy(kind, delivery.event_id, delivery.name, delivery.detail, delivery.destination_no)

    if delivery.state in ("DISCARDED", "CANCELED", "ERASED"):
        return BenignReason(delivery.state.lower())
    return BenignReason.IN_FLIGHT


def _check_broker(
    receipt: Observation, observations: Sequence[Observation], topic: TopicState | None
) -> Discrepancy | BenignReason | None:
    """Return why the event is missing from the broker, or None if it is there or the topic was not read."""
    if topic is None or any(record.name == receipt.name for record in _filter_by_system(observations, "broker")):
        return None

    if receipt.offset is None:
        if topic.compacted or (_creation_time_upper_bound([receipt]) or 0.0) < topic.expired_before:
            return BenignReason.EXPIRED
        return _build_discrepancy(DiscrepancyKind.LOST, receipt, receipt.name, "it has a receipt")

    retained = topic.retained.get(receipt.partition, range(0))
    if receipt.offset < retained.start or (topic.compacted and receipt.offset in retained):
        return BenignReason.EXPIRED

    evidence = (
        f"the receipt points to {receipt.partition}/{receipt.offset};"
        f" the partition's offsets range from {retained.start} to {retained.stop}"
    )
    return _build_discrepancy(DiscrepancyKind.LOST, receipt, receipt.name, evidence)


def _check_consumers(
    receipts: Sequence[Observation], observations: Sequence[Observation], expected: Expectations
) -> Results:
    applied_by = {record.name for record in _filter_by_system(observations, "inbox")}
    accounted_for = set(applied_by)
    for parked in _filter_by_system(observations, "parked"):
        if parked.name in accounted_for:
            continue

        accounted_for.add(parked.name)
        if parked.state in ("HELD", "PENDING") and (parked.at or 0.0) > expected.in_flight_after:
            yield BenignReason.IN_FLIGHT
        elif parked.state == "DEAD":
            yield Discrepancy(DiscrepancyKind.CONSUMER_DEAD_LETTER, parked.event_id, parked.name, parked.detail)
        else:
            yield Discrepancy(DiscrepancyKind.CONSUMER_WAITING, parked.event_id, parked.name, parked.detail)

    # An "effect" observation is a consumer's call to another service with an unknown outcome.
    for effect in _filter_by_system(observations, "effect"):
        accounted_for.add(effect.name)
        yield Discrepancy(DiscrepancyKind.IN_DOUBT, effect.event_id, effect.name, effect.detail)

    for name, consumer in expected.consumers.items():
        if name in accounted_for:
            continue

        for receipt in receipts:
            if receipt.route in consumer.routes:
                yield _classify_unapplied(receipt, name, consumer, expected.in_flight_after)


def _classify_unapplied(
    receipt: Observation, name: str, consumer: ConsumerState, in_flight_after: float
) -> Discrepancy | BenignReason:
    sent_at = receipt.at or 0.0
    if sent_at > in_flight_after:
        return BenignReason.IN_FLIGHT

    if sent_at < consumer.watermarks.get((receipt.name, receipt.partition), 0.0):
        return _build_discrepancy(
            DiscrepancyKind.NOT_APPLIED, receipt, name, f"the consumer has handled later events of {receipt.name}"
        )

    return _build_discrepancy(
        DiscrepancyKind.BEHIND, receipt, name, f"the consumer has handled no later events of {receipt.name}"
    )


def _find_duplicates(observations: Sequence[Observation]) -> Iterator[Discrepancy]:
    event_id = observations[0].event_id
    counts = Counter((observation.system, observation.name) for observation in observations)
    for (system, name), count in counts.items():
        copies = [observation for observation in _filter_by_system(observations, system) if observation.name == name]
        if system == "broker" and count > max(1, counts["outbox", name]):
            yield Discrepancy(DiscrepancyKind.DUPLICATE, event_id, name, "; ".join(map(_describe, copies[:10])))
        elif system == "applied":
            # The rows of the user's query are counted per URL, because two URLs can name one database.
            rows = max(Counter(copy.detail for copy in copies).values())
            if rows > 1:
                yield Discrepancy(DiscrepancyKind.APPLIED_TWICE, event_id, name, f"its query returns {rows} rows")
        # Records with equal times are the same record, read through two URLs of one database.
        elif system == "inbox" and len({copy.at for copy in copies}) > 1:
            yield Discrepancy(DiscrepancyKind.APPLIED_TWICE, event_id, name, f"it has records in {count} inboxes")


def _build_discrepancy(kind: DiscrepancyKind, receipt: Observation, where: str, evidence: str) -> Discrepancy:
    sent_at = datetime.fromtimestamp(receipt.at or 0.0, UTC)
    return Discrepancy(
        kind=kind,
        event_id=receipt.event_id,
        where=where,
        evidence=evidence,
        destination_no=receipt.destination_no,
        sent_at=sent_at,
    )


def _describe(observation: Observation) -> str:
    match observation.system:
        case "broker":
            return f"{observation.name} {observation.partition}/{observation.offset}"
        case "business":
            return "a business row"
        case "inbox":
            return f"handled by {observation.name}"
        case "parked":
            return f"received by {observation.name}"
        case _:
            return f"an effect of {observation.name}"


def _creation_time_upper_bound(observations: Sequence[Observation]) -> float | None:
    """Return an upper bound for the Unix time when the event was added.

    This is the timestamp in a UUIDv7 event ID. For other IDs, it is the time of the earliest observation.
    """
    created_at = read_creation_time(observations[0].event_id)
    if created_at is not None:
        return created_at
    return min((observation.at for observation in observations if observation.at is not None), default=None)


def _parse_uuid(text: str) -> UUID | None:
    try:
        return UUID(text)
    except ValueError:
        return None
