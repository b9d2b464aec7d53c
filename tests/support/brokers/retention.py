"""Deletes a topic's messages, as the retention of Kafka, NATS or Redis would."""

from contextlib import closing

from confluent_kafka import OFFSET_END, TopicPartition
from confluent_kafka.admin import AdminClient
from redis import Redis

from services.access import bootstrap_of
from tests.support.servers.nats_server import Streams


def delete_stored_messages(url: str, topic: str) -> None:
    """On NATS, the topic is also the name of the stream."""
    if url.startswith("kafka"):
        admin = AdminClient({"bootstrap.servers": bootstrap_of(url), "log_level": 0})
        numbers = admin.list_topics(topic, timeout=30).topics[topic].partitions
        for deleted in admin.delete_records([TopicPartition(topic, number, OFFSET_END) for number in numbers]).values():
            deleted.result(60)
    elif url.startswith("nats"):
        with closing(Streams(url)) as streams:
            assert streams.api(f"STREAM.PURGE.{topic}")["success"]
    else:
        with Redis.from_url(url) as client:
            client.xtrim(topic, 0, approximate=False)
