"""Kafka for the publisher conformance suite and the other tests of its publisher."""

import time
from collections.abc import Callable

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from pillarbox.brokers.kafka.client import KafkaClients, ProducerKind, TrackedProducer
from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.kafka.url import KafkaUrl
from pillarbox.brokers.publishing import Publisher
from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.brokers import make_publisher
from pillarbox_lab.conformance.publisher_harness import Arrived
from services.access import bootstrap_of, unique


class ObservedClients(KafkaClients):
    """``kinds_in_use`` has the kinds of the producers that were created and not discarded."""

    def __init__(self, url: KafkaUrl) -> None:
        super().__init__(url)
        self.kinds_in_use: set[ProducerKind] = set()

    def producer(self, kind: ProducerKind = "metadata") -> TrackedProducer:
        self.kinds_in_use.add(kind)
        return super().producer(kind)

    def discard(self, kind: ProducerKind) -> None:
        self.kinds_in_use.discard(kind)
        super().discard(kind)


class ObservedPublisher(KafkaPublisher):
    """A publisher whose ``clients`` a test can inspect."""

    def __init__(self, url: KafkaUrl, *, timeout: float) -> None:
        self.clients = ObservedClients(url)
        super().__init__(url, timeout=timeout, client=self.clients)


OpenKafka = Callable[..., ObservedPublisher]


class Kafka:
    too_large = 1_200_000

    def __init__(self, url: str, admin: AdminClient, make_topic: Callable[..., str]) -> None:
        self.url = url
        self.admin = admin
        self.make_topic = make_topic
        self.created_topics: list[str] = []

    def publisher(self, timeout: float = 15) -> Publisher:
        return make_publisher(self.url, timeout=timeout)

    def new_destination(self) -> Destination:
        return Topic(self.make_topic(3, max_message_bytes="1000000"))

    def missing_destination(self) -> Destination:
        return Topic(unique("missing"))

    def create(self, destination: Destination) -> None:
        self.created_topics.append(destination.name)
        self.admin.create_topics([NewTopic(destination.name, 1, 3)], operation_timeout=20)[destination.name].result(30)

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        consumer = Consumer({"bootstrap.servers": bootstrap_of(self.url), "group.id": "reader", "log_level": 0})
        topic = destination.name
        partitions = consumer.list_topics(topic, timeout=10).topics[topic].partitions
        ends = [consumer.get_watermark_offsets(TopicPartition(topic, n), timeout=10)[1] for n in partitions]
        consumer.assign([TopicPartition(topic, number, 0) for number in partitions])
        arrived: list[Arrived] = []
        deadline = time.monotonic() + 10
        while len(arrived) < sum(ends) and time.monotonic() < deadline:
            for record in consumer.consume(min(500, sum(ends) - len(arrived)), timeout=0.2):
                assert record.error() is None
                headers = {name: value.decode() for name, value in record.headers()}
                key = record.key()
                arrived.append(
                    Arrived(headers, record.value(), key and key.decode(), record.partition(), record.offset())
                )
        consumer.close()
        return arrived
