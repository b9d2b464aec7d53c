"""Measure the rate at which records were appended to a Kafka topic, from the brokers' timestamps."""

from __future__ import annotations

from contextlib import closing
from typing import Any, NamedTuple

from confluent_kafka import TopicPartition

from bench.servers import Broker, end_offsets, kafka_reader

READ_TIMEOUT = 30.0  # Seconds to wait for a missing record.
READ_BATCH = 5_000
WARM_UP_TYPE = "warm-up"
"""Events of this type are excluded from the measurement."""


class TopicStats(NamedTuple):
    """The number of records and of distinct events, and the seconds between the first and the last append."""

    records: int
    events: int
    seconds: float

    @property
    def rate(self) -> float:
        """Records per second between the first and the last."""
        return self.records / self.seconds


def read_topic_stats(broker: Broker, beginning: list[int]) -> TopicStats:
    """Read a topic with ``message.timestamp.type=LogAppendTime`` from the given offsets to its end.

    Raises:
        RuntimeError: A record has a different timestamp type, or reading times out.
    """
    consumer = kafka_reader(broker.url)
    topic = broker.destination
    try:
        expected = sum(end_offsets(consumer, topic)) - sum(beginning)
        consumer.assign([TopicPartition(topic, number, offset) for number, offset in enumerate(beginning)])
        times: list[int] = []
        ids: set[Any] = set()
        seen = 0
        while seen < expected:
            records = consumer.consume(min(READ_BATCH, expected - seen), READ_TIMEOUT)
            if not records:
                raise RuntimeError(f"only {seen} of {expected} records could be read from {topic}")

            for record in records:
                kind, timestamp = record.timestamp()
                if record.error() or kind != 2:  # TIMESTAMP_LOG_APPEND_TIME
                    raise RuntimeError(f"{topic}: {record.error()}, timestamp type {kind}")

                seen += 1
                headers = dict(record.headers() or ())
                if headers["eventType"] != WARM_UP_TYPE.encode():  # Warm-up events can arrive late.
                    times.append(timestamp)
                    ids.add(headers["id"])

        return TopicStats(len(times), len(ids), (max(times) - min(times)) / 1000)
    finally:
        consumer.close()


def current_end_offsets(broker: Broker) -> list[int]:
    """Return the current end offset of each partition."""
    with closing(kafka_reader(broker.url)) as consumer:
        return end_offsets(consumer, broker.destination)
