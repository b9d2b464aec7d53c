"""Reading a Kafka topic by offsets, without joining a group."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Final, cast

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.admin import ConfigResource  # type: ignore[attr-defined]

from pillarbox.brokers.consuming import StoredRecord
from pillarbox.brokers.kafka.client import Client as ProducerClient
from pillarbox.brokers.kafka.consumer_client import Fetching, make_client, read_url, topics_there
from pillarbox.brokers.kafka.records import text_headers
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Destination
from pillarbox.events.ids import read_event_id

_BATCH: Final = 1_000
_SETTINGS: Final = {"enable.partition.eof": True, "fetch.wait.max.ms": 20, "fetch.queue.backoff.ms": 10}


class KafkaTopicReader:
    """A :class:`pillarbox.brokers.consuming.Browser`; it connects when it is first asked."""

    def __init__(self, url: str, *, deadline: float = 10.0) -> None:
        self._url = read_url(url, {}, deadline=deadline)
        self._deadline = deadline
        self._producers = ProducerClient(self._url)
        self._client: Consumer | None = None

    def topic_of(self, destination: Destination) -> str:
        return destination.name

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]:
        with self._asking() as client:
            topics_there(self._producers, self._url, [topic], self._deadline)
            numbers = client.list_topics(topic, timeout=self._deadline).topics[topic].partitions
            found = {
                n: range(*client.get_watermark_offsets(TopicPartition(topic, n), timeout=self._deadline))
                for n in numbers
            }
            if since is not None:
                asked = [TopicPartition(topic, number, int(since.timestamp() * 1_000)) for number in numbers]
                for one in client.offsets_for_times(asked, timeout=self._deadline):
                    if one.error is not None:
                        raise KafkaException(one.error)
                    end = found[one.partition].stop
                    found[one.partition] = range(one.offset if one.offset >= 0 else end, end)
            return found

    def is_compacted(self, topic: str) -> bool:
        with self._asking():
            admin, resource = self._producers.admin(), ConfigResource(ConfigResource.Type.TOPIC, topic)
            settings = admin.describe_configs([resource], request_timeout=self._deadline)[resource].result()
            return "compact" in settings["cleanup.policy"].value

    def read(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[StoredRecord]]:
        left = {number: wanted for number, wanted in offsets.items() if wanted}
        with self._asking() as client:
            client.assign([TopicPartition(topic, number, wanted.start) for number, wanted in left.items()])
            until = time.monotonic() + self._deadline
            while left:
                reading = set(left)
                if batch := [*_wanted(client.consume(_BATCH, timeout=0.05), left)]:
                    yield batch
                    until = time.monotonic() + self._deadline
                elif left and time.monotonic() > until:
                    raise BrokerUnavailableError(f"Kafka at {self._url.redacted} did not give {topic!r} in time.")
                if ended := reading - left.keys():
                    client.incremental_unassign([TopicPartition(topic, number) for number in ended])

    def close(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()
        self._producers.close()

    @contextmanager
    def _asking(self) -> Iterator[Consumer]:
        try:
            if self._client is None:
                self._producers.connect(self._deadline)
                self._client = make_client(self._url, "pillarbox.browser", Fetching(prefetch=20_000), _SETTINGS)
            yield self._client
        except KafkaException as error:
            raise BrokerUnavailableError(f"Kafka at {self._url.redacted}: {self._producers.reason(error)}.") from error


def _wanted(messages: Sequence[Message], left: dict[int, range]) -> Iterator[StoredRecord]:
    """Those that are in ``left``, from which each partition is taken when it is read to its end."""
    for message in messages:
        number, offset, error = cast("int", message.partition()), cast("int", message.offset()), message.error()
        if error is not None and error.code() != KafkaError._PARTITION_EOF:
            raise KafkaException(error)
        if number not in left:
            continue
        if error is None and offset in left[number]:
            yield StoredRecord(read_event_id(text_headers(message)), number, offset, message.timestamp()[1] / 1_000)
        if error is not None or offset >= left[number][-1]:
            del left[number]
