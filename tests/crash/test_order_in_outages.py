"""Brokers that die or freeze in the middle of a key: what comes later never overtakes, and nothing is lost.

These disturb the shared servers, so they run alone (marker ``fault``).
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
from services.faults import killed, stopped
from services.process import ServiceError
from tests.publisher_pump import OrderedPump, copies
from tests.rabbitmq_broker import QUEUE, queue_that_survives
from tests.servers import bootstrap_of


@pytest.mark.fault
@pytest.mark.timeout(180)
@pytest.mark.parametrize("fault", [killed, stopped], ids=["killed", "frozen"])
def test_a_lost_leader_changes_no_order(
    kafka_url: str,
    kafka_admin: AdminClient,
    make_topic: Callable[..., str],
    fault: Callable[..., "Iterator[None]"],
    record_property: Callable[[str, object], None],
) -> None:
    name = make_topic(1)
    with closing(open_publisher(kafka_url, deadline=10)) as publisher, OrderedPump(publisher, Topic(name)) as pump:
        with disturbing(fault, f"kafka{leader(kafka_admin, name)}"):
            pump.wait_for_confirms(1_000)
        pump.wait_for_confirms(1_000)
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    arrived = in_topic(kafka_url, name)
    assert_delivered_in_order(pump.sent, arrived)
    record_property("copies", f"{copies(arrived)} of {len(pump.sent)}, {pump.outcomes}")
    settled(kafka_admin, name)


@pytest.mark.fault
@pytest.mark.timeout(180)
def test_an_outage_of_kafka_changes_no_order(
    kafka_url: str,
    kafka_admin: AdminClient,
    make_topic: Callable[..., str],
    record_property: Callable[[str, object], None],
) -> None:
    """Too few replicas in sync: the client's own retries end with our deadline, and a new producer goes on."""
    name = make_topic(1)
    others = [number for number in (1, 2, 3) if number != leader(kafka_admin, name)]
    with closing(open_publisher(kafka_url, deadline=6)) as publisher, OrderedPump(publisher, Topic(name)) as pump:
        with disturbing(killed, *(f"kafka{number}" for number in others)):
            pump.wait_for_trouble()
        pump.wait_for_confirms(1_000, seconds=90)
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    arrived = in_topic(kafka_url, name)
    assert_delivered_in_order(pump.sent, arrived)
    record_property("copies", f"{copies(arrived)} of {len(pump.sent)}, {pump.outcomes}")
    settled(kafka_admin, name)


@pytest.mark.fault
@pytest.mark.timeout(120)
@pytest.mark.parametrize("fault", [killed, stopped], ids=["killed", "frozen"])
def test_a_lost_rabbitmq_node_changes_no_order(rabbitmq_url: str, fault: Callable[..., "Iterator[None]"]) -> None:
    queue_that_survives(rabbitmq_url)
    with closing(open_publisher(rabbitmq_url, deadline=4)) as publisher, OrderedPump(publisher, QUEUE) as pump:
        with disturbing(fault, "rabbitmq"):
            pump.wait_for_trouble()
        pump.wait_for_confirms(1_000)
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    assert_delivered_in_order(pump.sent, in_queue(rabbitmq_url))


# Helpers ------------------------------------------------------------------------------------------------------------


@contextmanager
def disturbing(fault: Callable[..., "Iterator[None]"], *parts: str) -> Iterator[None]:
    try:
        with fault(*parts):
            yield
    except ServiceError as error:
        pytest.skip(f"needs the servers of `python -m services up`: {error}")


def leader(admin: AdminClient, topic: str) -> int:
    return int(admin.list_topics(topic, timeout=10).topics[topic].partitions[0].leader)


def settled(admin: AdminClient, topic: str) -> None:
    """Wait until all replicas are in sync: the next test begins with a whole cluster."""
    deadline = time.monotonic() + 60
    while len(admin.list_topics(topic, timeout=10).topics[topic].partitions[0].isrs) < 3:
        assert time.monotonic() < deadline, "the cluster did not become whole again"
        time.sleep(0.1)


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

    found: list[Arrived] = []
    with closing(Consumer({**connection, "group.id": "reader", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        deadline = time.monotonic() + 60
        while True:
            assert time.monotonic() < deadline, f"read only {len(found)} records; the end marker is at offset {end}"
            for record in consumer.consume(1_000, timeout=0.2):
                assert record.error() is None
                if record.offset() == end:
                    return found
                headers = {name: value.decode() for name, value in record.headers()}
                found.append(Arrived(headers, record.value(), record.key().decode()))


def in_queue(url: str) -> list[Arrived]:
    """All in the queue, taken out of it."""
    found: list[Arrived] = []
    with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
        channel = connection.channel()
        for _, properties, body in channel.consume("events", auto_ack=True, inactivity_timeout=1):
            if body is None:
                break
            headers = dict(properties.headers)
            found.append(Arrived(headers, body, headers.pop("key", None)))
        channel.close()
    return found
