"""Keys map to the same partitions as in Kafka's Java client, so relays, Debezium and Java code can share a topic."""

from collections.abc import Callable
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from services.access import bootstrap_of
from tests.support.servers.kafka_java import java_produce

PARTITIONS = 12
KEYS = [
    "",
    " ",
    "0",
    "order-7",
    "Zürich",
    "naïve café",
    "ключ",
    "訂單",
    "🛒🛒",
    "e\u0301",
    "\u00e9",
    "مفتاح",
    "x" * 255,
    *(f"k-{n}" for n in range(300)),
    *(str(n * 7_919) for n in range(300)),
    *(f"{n:x}-ß-{n * n:x}" for n in range(200)),
]


@pytest.mark.long
def test_key_goes_to_the_same_partition_as_in_the_java_client(kafka_url: str, make_topic: Callable[..., str]) -> None:
    name = make_topic(PARTITIONS)
    java_produce(bootstrap_of(kafka_url), name, dict.fromkeys(KEYS, "from Java"))
    expected = partitions_by_key(kafka_url, name)
    assert expected.keys() == set(KEYS)
    assert len(set(expected.values())) == PARTITIONS
    batch = [message(Topic(name), key=key) for key in KEYS]
    with closing(open_publisher(kafka_url, timeout=15)) as publisher:
        outcomes = publisher.publish(batch)
    assert all(isinstance(outcome, Confirmed) for outcome in outcomes)
    assert {
        outgoing.key: getattr(outcome, "partition", None) for outgoing, outcome in zip(batch, outcomes, strict=True)
    } == expected


@pytest.mark.parametrize("partitioner", ["murmur2_random", "consistent_random", "fnv1a"])
def test_key_goes_to_the_partition_that_the_clients_partitioner_chooses(
    kafka_url: str, make_topic: Callable[..., str], partitioner: str
) -> None:
    name, keys = make_topic(PARTITIONS), KEYS[1:100]  # consistent_random puts an empty key anywhere.
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url), "partitioner": partitioner})
    for key in keys:
        producer.produce(name, b"", key)
    assert producer.flush(60) == 0
    expected = partitions_by_key(kafka_url, name)

    with closing(open_publisher(f"{kafka_url}?partitioner={partitioner}", timeout=30)) as publisher:
        outcomes = publisher.publish([message(Topic(name), key=key) for key in keys])
    assert [getattr(outcome, "partition", None) for outcome in outcomes] == [expected[key] for key in keys]


def partitions_by_key(url: str, topic: str) -> dict[str, int]:
    """Return the partition of each key in the topic."""
    settings = {"bootstrap.servers": bootstrap_of(url), "group.id": "reader", "log_level": 0}
    with closing(Consumer(settings)) as consumer:
        ends = {n: consumer.get_watermark_offsets(TopicPartition(topic, n), timeout=10)[1] for n in range(PARTITIONS)}
        consumer.assign([TopicPartition(topic, n, 0) for n in range(PARTITIONS)])
        results: dict[str, int] = {}
        remaining = sum(ends.values())
        while remaining:
            records = consumer.consume(min(1_000, remaining), timeout=10)  # waits for that many
            assert records, f"{remaining} records are missing"
            remaining -= len(records)
            results |= {record.key().decode(): record.partition() for record in records}
        return results
