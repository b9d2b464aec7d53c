"""A Kafka member must resume paused partitions, even after rebalances."""

import threading

from confluent_kafka.admin import AdminClient

from pillarbox.brokers.kafka.source import KafkaSource, MessageBuffer
from pillarbox_lab.conformance.source_harness import SourceHarness
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.plugins.services_fixtures import MakeTopic


def test_paused_partition_is_read_again_after_it_is_revoked_and_reassigned(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic
) -> None:
    """The Kafka client keeps a partition paused across assignments."""
    under_test = Kafka(kafka_url, kafka_admin, make_topic)
    harness = SourceHarness(under_test)

    def open_member() -> KafkaSource:
        source = KafkaSource(kafka_url, harness.consumer, [harness.source])
        source._buffered = MessageBuffer(max_messages=1)
        source.open()
        return source

    first = open_member()
    harness.send(*[harness.message(n, key=f"k{n}") for n in range(30)])
    wait_until(lambda: (first.poll(0.1, 0), first._buffered.full and first._paused)[1])
    all_partitions = set(first._partitions.assignment)
    second = open_member()
    wait_until(lambda: (first.poll(0.05, 0), second.poll(0.05, 0), second._partitions.assignment)[2])
    received_keys = set[str | None]()

    def poll_first() -> None:
        received_keys.update(message.key for message in first.poll(0.05, 100))

    wait_until(lambda: (poll_first(), not first._paused)[1])
    leaving = threading.Thread(target=second.close)
    leaving.start()
    wait_until(lambda: (poll_first(), set(first._partitions.assignment) == all_partitions)[1])
    leaving.join(10)
    wait_until(lambda: (poll_first(), len(received_keys) == 30)[1])
    first.close()
