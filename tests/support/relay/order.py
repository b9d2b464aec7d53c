"""Check that a broker received every event, and that the first copies of each key's events are in order."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from confluent_kafka import Consumer, TopicPartition

from pillarbox.events.partitions import hash_of, partition_of
from tests.support.relay.process_harness import RelayHarness


class Arrived(NamedTuple):
    """A message that was read from the broker. ``offset`` orders the messages of one key."""

    event_id: str
    key: str | None
    offset: int


def in_topic(bootstrap: str, topic: str, seconds: float = 30.0) -> list[Arrived]:
    """Return all messages in a Kafka topic, sorted by offset."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "reader", "enable.auto.commit": False})
    try:
        partitions = consumer.list_topics(topic, timeout=10).topics[topic].partitions
        ends = {n: consumer.get_watermark_offsets(TopicPartition(topic, n), timeout=10)[1] for n in partitions}
        consumer.assign([TopicPartition(topic, n, 0) for n in partitions])
        messages: list[Arrived] = []
        deadline = time.monotonic() + seconds
        while len(messages) < sum(ends.values()):
            assert time.monotonic() < deadline, f"{len(messages)} of {sum(ends.values())} messages could be read"
            for message in consumer.consume(min(1_000, sum(ends.values()) - len(messages)), 0.5):
                assert message.error() is None, message.error()
                headers = dict(message.headers() or [])
                key = message.key()
                messages.append(
                    Arrived(str(headers["id"], "ascii"), None if key is None else str(key, "utf-8"), message.offset())
                )
        return sorted(messages, key=lambda message: message.offset)  # a key's messages are all in one partition
    finally:
        consumer.close()


def find_violations(harness: RelayHarness, arrived: Sequence[Arrived]) -> list[str]:
    """Describe every lost event, ordering violation and fencing violation."""
    return [*_losses(harness, arrived), *_order_violations(harness, arrived), *_fencing_violations(harness)]


def _losses(harness: RelayHarness, arrived: Sequence[Arrived]) -> Iterator[str]:
    arrived_ids = {message.event_id for message in arrived}
    events = harness.rows("SELECT e.event_id, r.id FROM pillarbox_event e LEFT JOIN pillarbox_receipt r ON r.id = e.id")
    for event_id, receipt in events:
        if event_id not in arrived_ids or receipt is None:
            yield f"lost: {event_id} arrived: {event_id in arrived_ids}, receipt: {receipt}"


def _order_violations(harness: RelayHarness, arrived: Sequence[Arrived]) -> Iterator[str]:
    row_ids = dict(harness.rows("SELECT event_id, id FROM pillarbox_event"))
    first_copies: dict[str, dict[int, None]] = defaultdict(dict)
    for message in arrived:
        if message.key is not None:
            first_copies[message.key].setdefault(row_ids[message.event_id])
    for key, ids in first_copies.items():
        if list(ids) != sorted(ids):
            yield f"out of order: first occurrences of key {key} are {list(ids)}"


def _fencing_violations(harness: RelayHarness) -> Iterator[str]:
    """Report each fencing token under which more than one relay settled events."""
    settled: dict[tuple[int, int], set[str]] = defaultdict(set)
    for key, event_id, relay, token in harness.rows(
        "SELECT e.event_key, e.event_id, r.relay, r.token FROM pillarbox_receipt r"
        " JOIN pillarbox_event e ON e.id = r.id"
    ):
        settled[partition_of(hash_of(key or event_id)), token].add(relay)
    for (number, token), relays in settled.items():
        if len(relays) > 1:
            yield f"partition {number}, token {token}: settled by {sorted(relays)}"
