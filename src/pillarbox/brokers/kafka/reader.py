"""Reads Kafka records: decodes their headers, and reads offset ranges without joining a consumer group."""

from __future__ import annotations

import operator
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, cast

from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.admin import ConfigResource  # type: ignore[attr-defined]
from confluent_kafka.cimpl import Consumer  # instrumentation libraries replace the top-level class

from pillarbox.brokers.consuming import IncomingMessage, StoredRecord
from pillarbox.brokers.kafka.client import KafkaClients
from pillarbox.brokers.kafka.consumer_client import FetchSettings, create_consumer, parse_consumer_url, require_topics
from pillarbox.brokers.kafka.private_confluent_kafka import Headers, repair_headers
from pillarbox.brokers.kafka.url import KafkaUrl
from pillarbox.errors import BrokerUnavailableError, UnsafeRepairError
from pillarbox.events.destination import Destination
from pillarbox.events.ids import decode_header, read_event_id
from pillarbox.events.message import KEY, PACKED, unpack_headers


def readable_headers(message: Message) -> Headers:
    """Return the record's headers. A name that is not UTF-8 is replaced with U+FFFD."""
    try:
        # If a name is not UTF-8, confluent-kafka sets a Python exception but returns normally. CPython misses
        # that exception once it has optimized a direct call. With operator.call(), the exception is always raised.
        headers: Any = operator.call(message.headers) or []
    except (SystemError, UnicodeDecodeError):
        headers = repair_headers(message)

    if not headers:
        return []

    last_header_name, _ = headers[-1]
    return _unpack_debezium_headers(headers) if last_header_name == PACKED else headers


def _unpack_debezium_headers(headers: Headers) -> Headers:
    """Convert the headers from Debezium's outbox router to the headers that a relay would have sent."""
    *plain, (_, packed) = headers  # the last header contains the application's own headers as JSON
    with_values = [(name, value) for name, value in plain if value is not None]
    try:
        return [*with_values, *unpack_headers(packed or "{}").items()]
    except ValueError:  # the consumer will fail to decode the event and make it a dead letter
        return headers


def text_headers(message: Message) -> dict[str, str]:
    """Return the headers as text. Omit headers without a value. If a name is repeated, use its last value."""
    headers: Any = readable_headers(message)
    try:
        return {name: value.decode() for name, value in headers}  # the usual case, without a function call per header
    except (AttributeError, UnicodeDecodeError):
        return {name: _to_text(name, value) for name, value in headers if value is not None}


def text_key(message: Message) -> str | None:
    key = message.key()
    return None if key is None else decode_header(KEY, key)


def _to_text(name: str, value: str | bytes) -> str:
    return value if isinstance(value, str) else decode_header(name, value)


_BATCH_SIZE: Final = 1_000
READER_SETTINGS: Final = {"enable.partition.eof": True, "fetch.wait.max.ms": 20}
"""The consumer settings that `read_ranges` needs."""


def fetch_offset_ranges(consumer: Consumer, topic: str, timeout: float) -> dict[int, range]:
    """Return the offsets that each partition currently contains, from the oldest to the newest."""
    metadata = consumer.list_topics(topic, timeout=timeout).topics[topic]
    ranges = {}
    for number in metadata.partitions:
        start, end = consumer.get_watermark_offsets(TopicPartition(topic, number), timeout=timeout)
        ranges[number] = range(start, end)
    return ranges


def read_ranges(
    consumer: Consumer, topic: str, offsets: Mapping[int, range], *, timeout: float
) -> Iterator[list[Message]]:
    """Yield the records in the given range of each partition, in batches.

    Raises:
        KafkaException: The client reported an error, or no record arrived for ``timeout`` seconds.
    """
    remaining = {number: offset_range for number, offset_range in offsets.items() if offset_range}
    consumer.assign([TopicPartition(topic, number, offset_range.start) for number, offset_range in remaining.items()])

    deadline = time.monotonic() + timeout
    while remaining:
        assigned = set(remaining)
        messages = consumer.consume(_BATCH_SIZE, timeout=0.05)
        batch = list(_filter_and_update_remaining(messages, remaining))
        if batch:
            yield batch
            deadline = time.monotonic() + timeout
        elif remaining and time.monotonic() > deadline:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"reading the topic {topic!r} timed out"))

        if finished := assigned - remaining.keys():
            consumer.incremental_unassign([TopicPartition(topic, number) for number in finished])


def _filter_and_update_remaining(messages: Sequence[Message], remaining: dict[int, range]) -> Iterator[Message]:
    """Yield the messages whose offsets are in ``remaining``. Remove each fully read partition from ``remaining``."""
    for message in messages:
        partition = cast("int", message.partition())
        offset = cast("int", message.offset())
        error = message.error()
        if error is not None and error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
            continue  # the partitions are assigned manually, so reading works without access to the group
        if error is not None and error.code() != KafkaError._PARTITION_EOF:
            raise KafkaException(error)
        if partition not in remaining:
            continue

        if error is None and offset in remaining[partition]:
            yield message
        if error is not None or offset >= remaining[partition][-1]:  # the only error left is "end of partition"
            del remaining[partition]


class KafkaReader:
    """Base class for reading topics from outside a consumer. It connects on first use, and joins no consumer group."""

    def __init__(self, url: KafkaUrl, group: str, fetching: FetchSettings, timeout: float) -> None:
        self._clients = KafkaClients(url)
        self._create_consumer = partial(create_consumer, url, group, fetching, READER_SETTINGS)
        self._timeout = timeout
        self._consumer: Consumer | None = None

    def close(self) -> None:
        consumer, self._consumer = self._consumer, None
        if consumer is not None:
            consumer.close()
        self._clients.close()

    @contextmanager
    def _connected(self) -> Iterator[Consumer]:
        try:
            if self._consumer is None:
                self._clients.connect(self._timeout)
                self._consumer = self._create_consumer()
            yield self._consumer
        except KafkaException as error:
            reason = self._clients.reason(error)
            raise BrokerUnavailableError(f"Kafka at {self._clients.url.redacted}: {reason}.") from error


class WholeRecord(NamedTuple):
    """A record with its contents. ``stored`` has its event ID and its position."""

    stored: StoredRecord
    key: str | None
    headers: Mapping[str, str]
    payload: bytes


class KafkaTopicReader(KafkaReader):
    """Implements `pillarbox.brokers.TopicReader` for Kafka."""

    def __init__(self, url: str, *, timeout: float = 10.0, config: Mapping[str, Any] | None = None) -> None:
        parsed_url = parse_consumer_url(url, config or {}, timeout=timeout)
        super().__init__(parsed_url, "pillarbox.browser", FetchSettings(prefetch=20_000), timeout)

    def topic_of(self, destination: Destination) -> str:
        return destination.name

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]:
        with self._connected() as consumer:
            require_topics(self._clients, [topic], self._timeout)
            offsets = fetch_offset_ranges(consumer, topic, self._timeout)
            if since is None:
                return offsets

            timestamps = [TopicPartition(topic, number, int(since.timestamp() * 1_000)) for number in offsets]
            for result in consumer.offsets_for_times(timestamps, timeout=self._timeout):
                if result.error is not None:
                    raise KafkaException(result.error)

                end = offsets[result.partition].stop
                start = result.offset
                if start < 0:  # all records are older
                    start = end
                offsets[result.partition] = range(start, end)

            return offsets

    def is_compacted(self, topic: str) -> bool:
        with self._connected():
            admin = self._clients.admin()
            resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
            settings = admin.describe_configs([resource], request_timeout=self._timeout)[resource].result()
            return "compact" in settings["cleanup.policy"].value

    def read(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[StoredRecord]]:
        for batch in self.read_whole(topic, offsets):
            yield [record.stored for record in batch]

    def read_whole(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[WholeRecord]]:
        """Read like `read`, and keep each record's key, headers and payload."""
        with self._connected() as consumer:
            for batch in read_ranges(consumer, topic, offsets, timeout=self._timeout):
                yield [_to_whole_record(message) for message in batch]


def _to_whole_record(message: Message) -> WholeRecord:
    partition = cast("int", message.partition())
    offset = cast("int", message.offset())
    _, timestamp_ms = message.timestamp()
    headers = text_headers(message)
    stored = StoredRecord(read_event_id(headers), partition, offset, timestamp_ms / 1_000)
    return WholeRecord(stored, key=text_key(message), headers=headers, payload=message.value() or b"")


def read_history(
    url: str, source: str, since: datetime | None, *, timeout: float, config: Mapping[str, Any] | None = None
) -> Iterator[IncomingMessage]:
    """Implement the ``history`` hook of `pillarbox.brokers.BrokerAdapter`."""
    partition_by_key: dict[str, int] = {}
    with closing(KafkaTopicReader(url, timeout=timeout, config=config)) as reader:
        for batch in reader.read_whole(source, reader.offsets(source, since)):
            for stored, key, headers, payload in batch:
                if key and partition_by_key.setdefault(key, stored.partition) != stored.partition:
                    raise UnsafeRepairError(
                        f"A key is in two partitions of {source!r}, as after adding partitions, so it has no order."
                    )

                origin = f"{stored.partition}/{stored.offset}"
                yield IncomingMessage(source, dict(headers), payload, key, None, redelivered=True, origin=origin)
