"""What an operator does with a broker's own tools."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pika
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient

from services.access import bootstrap_of

PARTITIONS = 2


def connect_to_kafka(url: str) -> AdminClient:
    return AdminClient({"bootstrap.servers": bootstrap_of(url), "log_level": 0})


def copy_offsets(url: str, old_group: str, new_group: str) -> None:
    admin = connect_to_kafka(url)
    topics = admin.list_topics(timeout=30).topics
    partitions = [TopicPartition(name, number) for name, topic in topics.items() for number in topic.partitions]
    with closing(Consumer({"bootstrap.servers": bootstrap_of(url), "group.id": old_group, "log_level": 0})) as client:
        commits = client.committed(partitions, timeout=30)
    _set_offsets(admin, new_group, [commit for commit in commits if commit.offset >= 0])


def rewind_group(url: str, group: str, topic: str) -> None:
    _set_offsets(connect_to_kafka(url), group, [TopicPartition(topic, number, 0) for number in range(PARTITIONS)])


def _set_offsets(admin: AdminClient, group: str, offsets: list[TopicPartition]) -> None:
    result = admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(group, offsets)])[group].result(30)
    assert not any(partition.error for partition in result.topic_partitions)


@contextmanager
def open_channel(url: str) -> Iterator[Any]:
    with pika.BlockingConnection(pika.URLParameters(url.partition("?")[0])) as connection:
        yield connection.channel()
