"""Kill or freeze a shared broker, and inspect a Kafka topic afterwards."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from pillarbox_lab.conformance.publisher_harness import Arrived
from services.access import bootstrap_of
from services.process import ServiceError
from services.waiting import wait_until


@contextmanager
def inject_fault(fault: Callable[..., "Iterator[None]"], *servers: str) -> Iterator[None]:
    try:
        with fault(*servers):
            yield
    except ServiceError as error:
        pytest.skip(f"needs the servers of `python -m services up`: {error}")


def leader(admin: AdminClient, topic: str) -> int:
    return int(admin.list_topics(topic, timeout=10).topics[topic].partitions[0].leader)


def wait_until_in_sync(admin: AdminClient, topic: str) -> None:
    """Wait until all replicas are in sync, so that the next test starts with a healthy cluster."""
    wait_until(
        lambda: len(admin.list_topics(topic, timeout=10).topics[topic].partitions[0].isrs) >= 3,
        what="the replicas to catch up",
        interval=0.1,
    )


def in_topic(url: str, topic: str) -> list[Arrived]:
    """Read every record of the topic's only partition.

    A broker that was frozen briefly believes that it is still the leader, and reports an old end offset. So the end is
    found by writing one more record with ``acks=all``, which only the real leader can confirm.
    """
    connection = {"bootstrap.servers": bootstrap_of(url), "log_level": 0}
    reports: list[tuple[KafkaError | None, int]] = []
    producer = Producer({**connection, "enable.idempotence": True})
    producer.produce(topic, b"end", on_delivery=lambda error, record: reports.append((error, record.offset())))
    assert producer.flush(60) == 0, "no broker confirmed the end marker"
    ((error, end),) = reports
    assert error is None

    messages: list[Arrived] = []
    with closing(Consumer({**connection, "group.id": "reader", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        deadline = time.monotonic() + 60
        while True:
            assert time.monotonic() < deadline, f"read only {len(messages)} records; the end marker is at offset {end}"
            for record in consumer.consume(1_000, timeout=0.2):
                assert record.error() is None
                if record.offset() == end:
                    return messages
                headers = {name: value.decode() for name, value in record.headers()}
                messages.append(Arrived(headers, record.value(), record.key().decode()))
