"""A Kafka member must resume paused partitions, even after rebalances."""

import threading

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.kafka.source import KafkaSource, MessageBuffer
from pillarbox_lab.conformance.source_harness import SourceHarness
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.instances import record_instances
from tests.support.plugins.services_fixtures import MakeTopic


class ObservedClient(Consumer):
    """A Kafka client that remembers which partitions it has paused."""

    paused: frozenset[TopicPartition] = frozenset()

    def pause(self, partitions: list[TopicPartition]) -> None:
        super().pause(partitions)
        self.paused = self.paused.union(partitions)

    def resume(self, partitions: list[TopicPartition]) -> None:
        super().resume(partitions)
        self.paused = self.paused.difference(partitions)


def test_paused_partition_is_read_again_after_it_is_revoked_and_reassigned(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Kafka client keeps a partition paused across assignments."""
    under_test = Kafka(kafka_url, kafka_admin, make_topic)
    harness = SourceHarness(under_test)
    clients = record_instances(monkeypatch, ObservedClient)
    monkeypatch.setattr("pillarbox.brokers.kafka.consumer_client.Consumer", ObservedClient)
    monkeypatch.setattr("pillarbox.brokers.kafka.source.MessageBuffer", lambda: MessageBuffer(max_messages=1))

    def open_member() -> tuple[KafkaSource, ObservedClient]:
        source = KafkaSource(kafka_url, harness.consumer, [harness.source])
        source.open()
        return source, clients[-1]

    first, first_client = open_member()
    harness.send(*[harness.message(n, key=f"k{n}") for n in range(30)])
    wait_until(lambda: (first.poll(0.1, 0), first_client.paused)[1])
    all_partitions = set(first_client.assignment())
    second, second_client = open_member()
    wait_until(lambda: (first.poll(0.05, 0), second.poll(0.05, 0), second_client.assignment())[2])
    received_keys = set[str | None]()

    def poll_first() -> None:
        received_keys.update(message.key for message in first.poll(0.05, 100))

    wait_until(lambda: (poll_first(), first_client.paused.isdisjoint(first_client.assignment()))[1])
    leaving = threading.Thread(target=second.close)
    leaving.start()
    wait_until(lambda: (poll_first(), set(first_client.assignment()) == all_partitions)[1])
    leaving.join(10)
    wait_until(lambda: (poll_first(), len(received_keys) == 30)[1])
    first.close()
