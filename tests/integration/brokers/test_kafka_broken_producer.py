"""An idempotent producer fails permanently if the broker loses confirmed records. The publisher must replace it."""

import os
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import Arrived, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order, resend
from services.access import unique
from tests.support.brokers.kafka_publishing import OpenKafka
from tests.support.servers.kafka_broker import KafkaBroker

pytestmark = pytest.mark.services


@pytest.mark.timeout(240)
@pytest.mark.long
def test_failed_producer_is_replaced_and_its_messages_are_resent_in_order(
    proxied_kafka: KafkaBroker, open_kafka: OpenKafka
) -> None:
    """The broker crashes and loses the end of its log, which causes the fatal OUT_OF_ORDER_SEQUENCE_NUMBER error.

    Most of this test's run time is the broker's restart.
    """
    destination = Topic(proxied_kafka.topic(unique("t")))
    with closing(open_kafka(proxied_kafka.url, timeout=10)) as publisher:
        for _ in range(20):
            assert set(map(type, publisher.publish(messages(destination, 10)))) == {Confirmed}
        truncate_log(proxied_kafka, destination.name)
        before = publisher.clients.producer("gapless")
        sent = messages(destination, 300, keys=3)
        resend(publisher.publish, sent)
        assert publisher.clients.producer("gapless") is not before
    ids = {item.event_id for item in sent}
    arrived = [item for item in records(proxied_kafka, destination.name) if item.headers["id"] in ids]
    assert_delivered_in_order(sent, arrived)
    assert len(arrived) == 300, "there must be no duplicates"


def truncate_log(broker: KafkaBroker, *topics: str) -> None:
    """Simulate a power failure on a disk that acknowledged writes before persisting them."""
    broker.proxy.refuse()
    broker.kill()
    for topic in topics:
        os.truncate(broker.log_of(topic), broker.log_of(topic).stat().st_size // 2)
    broker.start()
    for topic in topics:
        broker.wait_until_led(topic, 1)
    broker.proxy.heal()


def records(broker: KafkaBroker, topic: str) -> list[Arrived]:
    """Read all records from the topic's only partition."""
    with closing(Consumer({"bootstrap.servers": broker.direct, "group.id": "reader", "log_level": 0})) as consumer:
        end = consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=10)[1]
        consumer.assign([TopicPartition(topic, 0, 0)])
        results: list[Arrived] = []
        deadline = time.monotonic() + 20
        while len(results) < end and time.monotonic() < deadline:
            for record in consumer.consume(1_000, timeout=0.2):
                headers = {name: value.decode() for name, value in record.headers()}
                results.append(Arrived(headers, record.value(), record.key().decode()))
        return results
