"""When a broker is killed or frozen, no event is lost and the events of each key stay in order.

These tests stop the shared servers, so they have the ``fault`` marker and run alone.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import pika
import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.publishing import Rejected
from pillarbox.brokers.registry import open_publisher
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order
from services.access import bootstrap_of
from services.faults import killed, stopped
from services.process import ServiceError
from services.waiting import wait_until
from tests.publisher_pump import OrderedPump, copies
from tests.rabbitmq_broker import QUEUE, declare_durably


@pytest.mark.fault
@pytest.mark.timeout(180)
@pytest.mark.parametrize("fault", [killed, pytest.param(stopped, marks=pytest.mark.long)], ids=["killed", "frozen"])
def test_order_is_kept_when_the_kafka_leader_fails(
    kafka_url: str,
    kafka_admin: AdminClient,
    make_topic: Callable[..., str],
    fault: Callable[..., "Iterator[None]"],
    record_property: Callable[[str, object], None],
) -> None:
    name = make_topic(1)
    with closing(open_publisher(kafka_url, timeout=10)) as publisher, OrderedPump(publisher, Topic(name)) as pump:
        with inject_fault(fault, f"kafka{leader(kafka_admin, name)}"):
            pump.wait_for_confirms(1_000)
        pump.wait_for_confirms(1_000)
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    arrived = in_topic(kafka_url, name)
    assert_delivered_in_order(pump.sent, arrived)
    record_property("copies", f"{copies(arrived)} of {len(pump.sent)}, {pump.outcomes}")
    wait_until_in_sync(kafka_admin, name)


@pytest.mark.fault
@pytest.mark.timeout(180)
def test_order_is_kept_during_a_kafka_outage(
    kafka_url: str,
    kafka_admin: AdminClient,
    make_topic: Callable[..., str],
    record_property: Callable[[str, object], None],
) -> None:
    """With too few in-sync replicas, the client retries until the publish deadline. A new producer then continues."""
    name = make_topic(1)
    others = [number for number in (1, 2, 3) if number != leader(kafka_admin, name)]
    with closing(open_publisher(kafka_url, timeout=6)) as publisher, OrderedPump(publisher, Topic(name)) as pump:
        with inject_fault(killed, *(f"kafka{number}" for number in others)):
            pump.wait_for_trouble()
        pump.wait_for_confirms(1_000, seconds=90)
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    arrived = in_topic(kafka_url, name)
    assert_delivered_in_order(pump.sent, arrived)
    record_property("copies", f"{copies(arrived)} of {len(pump.sent)}, {pump.outcomes}")
    wait_until_in_sync(kafka_admin, name)


@pytest.mark.fault
@pytest.mark.timeout(120)
@pytest.mark.parametrize("fault", [killed, stopped], ids=["killed", "frozen"])
def test_order_is_kept_when_the_rabbitmq_node_fails(rabbitmq_url: str, fault: Callable[..., "Iterator[None]"]) -> None:
    declare_durably(rabbitmq_url)
    with closing(open_publisher(rabbitmq_url, timeout=4)) as publisher, OrderedPump(publisher, QUEUE) as pump:
        with inject_fault(fault, "rabbitmq"):
            pump.wait_for_trouble()
        pump.wait_for_confirms(1_000)
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    assert_delivered_in_order(pump.sent, in_queue(rabbitmq_url))


# Helpers ------------------------------------------------------------------------------------------------------------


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


def in_queue(url: str) -> list[Arrived]:
    """Consume and return all messages in the queue."""
    messages: list[Arrived] = []
    with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
        channel = connection.channel()
        for _, properties, body in channel.consume("events", auto_ack=True, inactivity_timeout=1):
            if body is None:
                break
            headers = dict(properties.headers)
            messages.append(Arrived(headers, body, headers.pop("key", None)))
        channel.close()
    return messages
