"""A member that fetches nothing for a while must fetch again, whatever the group did meanwhile."""

import threading

from confluent_kafka.admin import AdminClient

from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.brokers.retries import DelayedMessages
from pillarbox_lab.conformance.source_harness import SourceHarness
from tests.conformance.test_consumer_kafka import Kafka
from tests.services_fixtures import MakeTopic
from tests.waiting import wait_until


def test_a_partition_that_left_while_it_was_paused_and_came_back_is_read_again(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic
) -> None:
    """The client keeps a pause beyond the assignment in which it was asked for."""
    under_test = Kafka(kafka_url, kafka_admin, make_topic)
    harness = SourceHarness(under_test)

    def member() -> KafkaSource:
        source = KafkaSource(kafka_url, harness.consumer, [harness.source])
        source._buffered = DelayedMessages(max_messages=1)
        source.open()
        return source

    first = member()
    harness.send(*[harness.message(n, key=f"k{n}") for n in range(30)])
    wait_until(lambda: (first.poll(0.1, 0), first._buffered.full and first._paused)[1])
    everything = set(first._partitions.assignment)
    second = member()
    wait_until(lambda: (first.poll(0.05, 0), second.poll(0.05, 0), second._partitions.assignment)[2])
    found = set[str | None]()

    def first_reads() -> None:
        found.update(one.key for one in first.poll(0.05, 100))

    wait_until(lambda: (first_reads(), not first._paused)[1])
    leaving = threading.Thread(target=second.close)
    leaving.start()
    wait_until(lambda: (first_reads(), set(first._partitions.assignment) == everything)[1])
    leaving.join(10)
    wait_until(lambda: (first_reads(), len(found) == 30)[1])
    first.close()
    under_test.clean_up()
