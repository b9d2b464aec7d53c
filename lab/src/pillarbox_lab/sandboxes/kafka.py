"""The sandbox for Kafka: one temporary topic, which the lab reads without joining a consumer group."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, Final

from confluent_kafka import (
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # documented, but not in its __all__
    AdminClient,
    ConfigResource,
    ResourceType,
)

from pillarbox.brokers.kafka.client import KafkaClients
from pillarbox.brokers.kafka.consumer_client import FetchSettings, create_consumer
from pillarbox.brokers.kafka.new_groups import fetch_committed
from pillarbox.brokers.kafka.reader import text_headers
from pillarbox.brokers.kafka.topics import MIN_IN_SYNC, TopicReplication, build_replication, fetch_config
from pillarbox.brokers.kafka.url import KafkaUrl, parse_kafka_url
from pillarbox.errors import BrokerError, BrokerUnavailableError
from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.errors import LabError
from pillarbox_lab.model import EventId, NotVisible, Record
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes.broker import measure_clock_offset
from pillarbox_lab.sandboxes.kafka_admin import (
    REQUEST_TIMEOUT,
    clock_topic,
    connect,
    create_topics,
    delete_topics_and_groups,
    fetch_metadata,
    new_topic,
    wait_for_result,
)
from pillarbox_lab.sandboxes.reservations import Reservation, delete_journal

PARTITIONS: Final = 4
_SESSION_TIMEOUT_MS: Final = 6_000


@dataclass(slots=True)
class KafkaSandbox:
    """A temporary topic for one test of the fault lab. Implements `BrokerSandbox`."""

    url: str
    topic: str
    replicas: int
    _admin: AdminClient
    _config: dict[str, Any]
    name: str = "kafka"
    address: Address | None = None  # nothing to proxy, because clients connect to the advertised addresses

    @property
    def destination(self) -> Destination:
        """The temporary topic."""
        return Topic(self.topic)

    def source(self, consumer: str) -> str:
        """Return the topic, which all consumer groups share."""
        return self.topic

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        """Return consumer options with the lowest session timeout that brokers accept by default, six seconds.

        ``member`` is a static member ID. A consumer that restarts with the same ID gets its partitions back at once.
        """
        config: dict[str, Any] = {"session.timeout.ms": _SESSION_TIMEOUT_MS}
        return {"config": config | ({"group.instance.id": member} if member else {})}

    def url_through_proxy(self, port: int) -> str | NotVisible:
        """Return the reason why a single proxy cannot be used."""
        return NotVisible(
            "Kafka clients connect to the addresses that the brokers advertise, so they bypass a proxy unless the"
            " cluster is configured for it"
        )

    def records(self) -> tuple[Record, ...]:
        """Return the records visible with ``isolation.level=read_committed``, by partition and offset."""
        return read_committed(self._config, self.topic)

    def state(self) -> Mapping[str, Any]:
        """Return the topic's replicas, in-sync replicas, end offsets and record counts.

        ``uncommitted_records`` counts the records that ``read_committed`` hides: those of aborted or open
        transactions, and those that follow an open transaction.
        """
        topics = observe_topics(self.url, [self.topic], timeout=REQUEST_TIMEOUT)
        if not topics:
            raise LabError(f"The topic {self.topic} no longer exists.", fix="Do not delete topics while the lab runs.")

        topic = topics[0]
        committed = len(self.records())
        return {
            "topic": self.topic,
            "partitions": len(topic.replicas),
            "replication_factor": topic.replication_factor,
            "min_insync_replicas": (
                NotVisible("the user lacks DESCRIBE_CONFIGS") if topic.min_in_sync is None else topic.min_in_sync
            ),
            "replicas": {number: list(brokers) for number, brokers in topic.replicas.items()},
            "in_sync_replicas": {number: list(brokers) for number, brokers in topic.in_sync.items()},
            "end_offsets": last_stable_offsets(self._config, self.topic),
            "records": committed,
            "uncommitted_records": count_uncommitted(self._config, self.topic, committed),
        }

    def consumer_position(self, consumer: str) -> Mapping[str, Any]:
        """Return the group's committed offset and the last stable offset of each partition.

        ``lag`` is the sum of the differences. It includes transaction markers, which have offsets but are never
        delivered.
        """
        ends = last_stable_offsets(self._config, self.topic)
        with _open_reader(self._config, "read_uncommitted", group=consumer) as reader:
            offsets = fetch_committed(reader, self.topic, ends, REQUEST_TIMEOUT)

        committed = {number: offset if offset >= 0 else None for number, offset in offsets.items()}
        return {
            "group": consumer,
            "committed": committed,
            "ends": ends,
            "lag": sum(end - (committed.get(number) or 0) for number, end in ends.items()),
        }

    def settings(self) -> Mapping[str, Any]:
        """Return the relevant settings of the cluster and the topic."""
        resource = ConfigResource(ResourceType.TOPIC, self.topic)
        names = (MIN_IN_SYNC, "unclean.leader.election.enable", "message.timestamp.type", "flush.messages")
        try:
            entries = wait_for_result(
                self._admin.describe_configs([resource], request_timeout=REQUEST_TIMEOUT)[resource]
            )
            values = {name: entries[name].value for name in names if name in entries}
        except BrokerError as error:
            values = dict.fromkeys(names, NotVisible(error.message))

        metadata = fetch_metadata(self._admin)
        return {
            "broker": self.name,
            "server_version": NotVisible("Kafka brokers do not report their version to clients"),
            "cluster": metadata.cluster_id,
            "brokers": len(metadata.brokers),
            "replication_factor": self.replicas,
            "isolation_level": "read_committed",
            **values,
        }

    def clock_offset(self) -> float | NotVisible:
        """Return the leader's clock minus the local clock, in seconds.

        The clock is read from the millisecond timestamps that the leader assigns to records in a separate topic.
        """
        probe = clock_topic(self.topic)
        producer = Producer({**self._config, "linger.ms": 0, "message.timeout.ms": int(REQUEST_TIMEOUT * 1000)})
        producer.produce(probe, b"")  # not measured, because the first record of a topic is slow
        producer.flush(REQUEST_TIMEOUT)

        def read_clock() -> float:
            timestamps: list[int] = []

            def on_delivery(error: KafkaError | None, message: Message) -> None:
                if error is None:
                    timestamps.append(message.timestamp()[1])

            producer.produce(probe, b"", on_delivery=on_delivery)
            producer.flush(REQUEST_TIMEOUT)
            if not timestamps:
                raise BrokerUnavailableError("Kafka did not acknowledge a record within 10 s.")
            return timestamps[0] / 1000 + 0.0005  # add half a millisecond, because the broker rounds down

        return measure_clock_offset(read_clock)


@contextmanager
def sandbox(url: str, reservation: Reservation) -> Iterator[KafkaSandbox]:
    """Create a topic with up to three replicas, and delete it on exit."""
    config, admin = connect(url)
    try:
        replicas = min(3, len(fetch_metadata(admin).brokers))
    except BrokerError:
        delete_journal(reservation.name)  # nothing was created, so delete the local record of the reserved name
        raise

    settings = {MIN_IN_SYNC: "2"} if replicas > 1 else {}  # otherwise the relay would refuse the topic
    try:
        create_topics(
            admin,
            [
                new_topic(reservation.name, PARTITIONS, replicas, settings),
                new_topic(clock_topic(reservation.name), 1, 1, {}),
            ],
        )
        yield KafkaSandbox(url, reservation.name, replicas, admin, config)
    finally:
        with reservation.cleanup():
            delete_topics_and_groups(admin, {reservation.name}, (reservation.name, clock_topic(reservation.name)))


# Reading --------------------------------------------------------------------------------------------------------------

_READ_TIMEOUT: Final = 30.0
"""The timeout for reading a whole topic, in seconds. It leaves time for a leader election."""


def read_committed(config: dict[str, Any], topic: str) -> tuple[Record, ...]:
    """Return all committed records up to the last stable offsets, by partition and offset."""
    with _open_reader(config, "read_committed") as reader:
        return tuple(
            map(
                _to_record,
                sorted(_read_to_end(reader, topic), key=lambda message: (message.partition(), message.offset())),
            )
        )


def count_uncommitted(config: dict[str, Any], topic: str, committed: int) -> int:
    """Count the records that ``read_committed`` hides. ``committed`` is the number of records that it returns."""
    with _open_reader(config, "read_uncommitted") as reader:
        return sum(1 for _ in _read_to_end(reader, topic)) - committed


def last_stable_offsets(config: dict[str, Any], topic: str) -> dict[int, int]:
    """Return the last stable offset of each partition, which is the furthest that a consumer can read."""
    with _open_reader(config, "read_committed") as reader:
        return {
            partition.partition: reader.get_watermark_offsets(partition, REQUEST_TIMEOUT)[1]
            for partition in _topic_partitions(reader, topic)
        }


@contextmanager
def _open_reader(config: dict[str, Any], isolation: str, group: str = "pillarbox_lab_reader") -> Iterator[Consumer]:
    overrides = {"enable.partition.eof": True, "fetch.wait.max.ms": 20, "isolation.level": isolation}
    # The client requires a group ID, but the reader never subscribes or commits.
    reader = create_consumer(KafkaUrl(config, "Kafka"), group, FetchSettings(), overrides)
    try:
        yield reader
    except KafkaException as error:
        raise BrokerUnavailableError(f"Cannot read from Kafka: {error.args[0].str()}.") from error
    finally:
        reader.close()


def _topic_partitions(reader: Consumer, topic: str) -> list[TopicPartition]:
    partitions = reader.list_topics(topic, timeout=REQUEST_TIMEOUT).topics[topic].partitions
    return [TopicPartition(topic, number, 0) for number in sorted(partitions)]


def _read_to_end(reader: Consumer, topic: str) -> Iterator[Message]:
    """Read until each partition reports its end. Counting offsets would fail: transaction markers leave gaps."""
    partitions = _topic_partitions(reader, topic)
    reader.assign(partitions)
    unfinished = {partition.partition for partition in partitions}
    deadline = time.monotonic() + _READ_TIMEOUT
    while unfinished:
        for message in reader.consume(500, timeout=0.2):
            error = message.error()
            if error is None:
                yield message
            elif error.code() == KafkaError._PARTITION_EOF:
                unfinished.discard(message.partition() or 0)
            elif error.fatal() or error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:  # other errors are transient
                raise KafkaException(error)

        if unfinished and time.monotonic() > deadline:
            raise BrokerUnavailableError(
                f"Partitions {sorted(unfinished)} of {topic} were not read within {_READ_TIMEOUT:g} s."
            )


def _to_record(message: Message) -> Record:
    position = f"{message.topic()}[{message.partition()}]@{message.offset()}"
    headers = text_headers(message)
    timestamp_type, timestamp = message.timestamp()
    return Record(EventId(headers.get("id", position)), position, headers, timestamp / 1000 if timestamp_type else None)


def observe_topics(url: str, topics: Iterable[str], *, timeout: float = 10.0) -> tuple[TopicReplication, ...]:
    """Return the replication of each topic that exists."""
    with closing(KafkaClients(parse_kafka_url(url, timeout=timeout))) as client:
        client.connect(timeout)
        try:
            existing = client.admin().list_topics(timeout=timeout).topics
            names = [name for name in topics if name in existing and existing[name].error is None]
            return tuple(
                build_replication(name, existing[name], fetch_config(client.admin(), name, timeout)) for name in names
            )
        except (KafkaException, TimeoutError) as error:
            raise BrokerUnavailableError(f"Kafka does not answer: {error}.") from error
