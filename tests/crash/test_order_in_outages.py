"""When a broker is killed or frozen, no event is lost and the events of each key stay in order.

These tests stop the shared servers, so they have the ``fault`` marker and run alone.
"""

from collections.abc import Callable, Iterator
from contextlib import closing

import pika
import pytest
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.publishing import Rejected
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order
from services.faults import killed, stopped
from tests.support.brokers.outages import in_topic, inject_fault, leader, wait_until_in_sync
from tests.support.brokers.publisher_pump import OrderedPump, copies
from tests.support.servers.rabbitmq_broker import QUEUE, declare_durably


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
