"""Dead letters in a Kafka topic. What went back is noted behind them, in the same topic: nothing is removed from it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Final, cast

from confluent_kafka import OFFSET_BEGINNING, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.cimpl import Consumer

from pillarbox.brokers.dead_letters import (
    ADDED,
    DeadLetterMessage,
    ReplayRequest,
    dead_letter_name,
    replay_headers,
    replay_marker_headers,
    replayed_location,
)
from pillarbox.brokers.kafka.client import Client as ProducerClient
from pillarbox.brokers.kafka.consumer_client import Fetching, Setting, make_client, read_url
from pillarbox.brokers.kafka.own_topics import OwnTopics
from pillarbox.brokers.kafka.records import Headers, readable_headers, text_headers, text_key
from pillarbox.brokers.retries import retry_name
from pillarbox.errors import BrokerUnavailableError, SourceMissingError

_BATCH: Final = 200


class KafkaDeadLetters:
    """The topic ``<source>.<consumer>.dead``. It is read twice: for the notes, and for what no note speaks of."""

    def __init__(
        self,
        url: str,
        consumer: str,
        source: str,
        *,
        deadline: float = 10.0,
        config: Mapping[str, Setting] | None = None,
    ) -> None:
        """``url`` is ``kafka://host:port``; ``config`` are further librdkafka settings."""
        self._url = read_url(url, config or {}, deadline=deadline)
        self._consumer = consumer
        self._dead = dead_letter_name(source, consumer)
        self._retry = retry_name(source, consumer)
        self._deadline = deadline
        self._producers = ProducerClient(self._url)
        self._topics = OwnTopics(self._url, self._producers, deadline=deadline)
        self._client: Consumer | None = None

    def open(self) -> None:
        """Connect. SourceMissingError (PB-042) when the consumer has no topic of dead letters."""
        self._producers.connect(self._deadline)
        try:
            there = self._producers.admin().list_topics(timeout=self._deadline).topics
        except KafkaException as error:
            raise self._away(error) from error
        if self._dead not in there:
            raise SourceMissingError(
                f"Kafka at {self._url.redacted} has no topic {self._dead!r}.",
                fix="Check the names of consumer and source; the consumer makes the topic when it starts.",
            )
        self._topics.create([self._retry] if self._retry not in there else [])
        # A group of its own that never commits: the consumer's own group must not see this one come and go.
        own = {"enable.partition.eof": True, "fetch.wait.max.ms": 20}
        self._client = make_client(self._url, f"{self._consumer}.dead-letters", Fetching(), own)

    def messages(self) -> Iterator[DeadLetterMessage]:
        """Those of which no note says that they went back, by partition and offset."""
        ends = self._ends()
        gone = {replayed_location(text_headers(message)) for message in self._read(ends)}
        for message in self._read(ends):
            headers, place = text_headers(message), f"{message.partition()}/{message.offset()}"
            if replayed_location(headers) is None and place not in gone:
                yield DeadLetterMessage(place, text_key(message), headers, len(message.value() or b""), message)

    def send(self, dead: DeadLetterMessage, request: ReplayRequest) -> None:
        """Copy the record, byte for byte, to the consumer's retry topic."""
        record: Message = dead.handle
        kept: Headers = [(name, value) for name, value in readable_headers(record) if name not in ADDED]
        self._topics.put(self._retry, record.key(), record.value(), [*kept, *replay_headers(dead, request)])

    def remove(self, dead: DeadLetterMessage, request: ReplayRequest) -> None:
        """Write the note behind it, in its own partition."""
        record: Message = dead.handle
        partition = cast("int", record.partition())
        self._topics.put(self._dead, record.key(), None, [*replay_marker_headers(dead, request)], partition)

    def close(self) -> None:
        """Let go of the connections."""
        client, self._client = self._client, None
        if client is not None:
            client.close()
        self._producers.close()

    def _ends(self) -> dict[int, int]:
        """The first offset behind what is there now, by partition that holds anything."""
        client, found = self._open_client, dict[int, int]()
        try:
            metadata = client.list_topics(self._dead, timeout=self._deadline).topics[self._dead]
            for number in metadata.partitions:
                place = TopicPartition(self._dead, number)
                low, high = client.get_watermark_offsets(place, timeout=self._deadline)
                if low < high:
                    found[number] = high
        except KafkaException as error:
            raise self._away(error) from error
        return found

    def _read(self, ends: Mapping[int, int]) -> Iterator[Message]:
        client, left = self._open_client, dict(ends)
        client.assign([TopicPartition(self._dead, number, OFFSET_BEGINNING) for number in left])
        until = time.monotonic() + self._deadline
        while left:
            for message in client.consume(_BATCH, timeout=0.05):
                number, error = cast("int", message.partition()), message.error()
                if error is not None:
                    if error.code() == KafkaError._PARTITION_EOF:
                        left.pop(number, None)
                    continue
                if number in left and cast("int", message.offset()) < left[number]:
                    yield message
                    until = time.monotonic() + self._deadline
            if time.monotonic() > until:
                raise BrokerUnavailableError(f"Kafka at {self._url.redacted} did not give {self._dead!r} in time.")

    @property
    def _open_client(self) -> Consumer:
        if self._client is None:
            raise BrokerUnavailableError("The dead letters are closed.")
        return self._client

    def _away(self, error: KafkaException) -> BrokerUnavailableError:
        return BrokerUnavailableError(
            f"Kafka at {self._url.redacted} does not answer: {self._producers.reason(error)}."
        )
