"""What the doctor reads of Kafka. It joins no group and commits nothing."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, OffsetSpec, ResourceType  # type: ignore[attr-defined]

from pillarbox.brokers.kafka.client import FetchSettings, KafkaClients, create_consumer
from pillarbox.brokers.kafka.reader import readable_headers
from pillarbox.brokers.kafka.topics import MIN_IN_SYNC, TopicReplication, build_replication
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.doctor.check import NotVisible
from pillarbox.doctor.patience import ANSWER_SECONDS
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Destination
from pillarbox.events.message import ID

_RECORDS: Final = 1_000
_GROUP: Final = "pillarbox-doctor"  # the client wants a name
_REFUSED: Final = KafkaError.TOPIC_AUTHORIZATION_FAILED


class Topic(NamedTuple):
    """``config`` is None where the user may not ask."""

    replication: TopicReplication
    config: Mapping[str, str] | None


@dataclass(slots=True)
class Tail:
    """The newest records of a topic. ``foreign`` have no event id, and ``example`` is where one of them is."""

    records: int = 0
    foreign: int = 0
    example: str = ""


def allow(operation: str, topic: str) -> str:
    """The command that gives a right."""
    command = "kafka-acls.sh --bootstrap-server BROKER --add --allow-principal User:NAME"
    return f"{command} --operation {operation} --topic {topic}"


def topics(url: str, destinations: Sequence[Destination]) -> dict[str, Topic | None]:
    """By name; None for one that is not there, or hidden from this user."""
    found: dict[str, Topic | None] = dict.fromkeys(one.name for one in destinations)
    with _cluster(url, destinations) as (admin, there):
        asked = [ConfigResource(ResourceType.TOPIC, name) for name in there]
        answers = admin.describe_configs(asked, request_timeout=ANSWER_SECONDS) if asked else {}
        for topic, answer in answers.items():
            config = _config(answer)
            needed = int(config[MIN_IN_SYNC]) if config and MIN_IN_SYNC in config else None
            found[topic.name] = Topic(build_replication(topic.name, there[topic.name], needed), config)
    return found


def tails(url: str, destinations: Sequence[Destination]) -> dict[str, Tail]:
    """About a thousand records of each topic, or as many as come in a few seconds."""
    with _cluster(url, destinations) as (admin, there):
        places = [TopicPartition(name, number) for name, topic in there.items() for number in topic.partitions]
        if not places:
            return {}
        latest = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        ends = admin.list_offsets(dict.fromkeys(places, latest), request_timeout=ANSWER_SECONDS)
        starts = []
        for place, end in ends.items():
            share = max(1, _RECORDS // len(there[place.topic].partitions))
            offset = max(0, end.result(ANSWER_SECONDS + 1).offset - share)
            starts.append(TopicPartition(place.topic, place.partition, offset))
        more = {"enable.partition.eof": True, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 50}
        with closing(
            create_consumer(parse_kafka_url(url, deadline=ANSWER_SECONDS), _GROUP, FetchSettings(), more)
        ) as reader:
            return _read(reader, starts)


def _read(reader: Consumer, starts: list[TopicPartition]) -> dict[str, Tail]:
    reader.assign(starts)
    found = {one.topic: Tail() for one in starts}
    unread, until = {(one.topic, one.partition) for one in starts}, time.monotonic() + 2 * ANSWER_SECONDS
    while unread and time.monotonic() < until:
        record: Any = reader.poll(0.1)
        if record is None:
            continue
        if record.error() is None:
            tail = found[record.topic()]
            tail.records += 1
            if not any(name in (ID, "ce_id") for name, _ in readable_headers(record)):
                tail.foreign += 1
                tail.example = f"partition {record.partition()}, offset {record.offset()}"
        elif record.error().code() == KafkaError._PARTITION_EOF:
            unread.discard((record.topic(), record.partition()))
        elif record.error().code() == _REFUSED:
            raise NotVisible(f"this user may not read {record.topic()}", allow("Read", record.topic()))
        elif record.error().code() != KafkaError.GROUP_AUTHORIZATION_FAILED:  # reading needs no group
            raise KafkaException(record.error())
    return found


@contextmanager
def _cluster(url: str, destinations: Sequence[Destination]) -> Iterator[tuple[AdminClient, dict[str, Any]]]:
    parsed = parse_kafka_url(url, deadline=ANSWER_SECONDS)
    with closing(KafkaClients(parsed)) as client:
        client.connect(ANSWER_SECONDS)
        try:
            there = client.admin().list_topics(timeout=ANSWER_SECONDS).topics  # all: to ask for one may create it
            yield client.admin(), {name: there[name] for name, _ in destinations if name in there}
        except (KafkaException, TimeoutError) as error:
            raise BrokerUnavailableError(f"Kafka at {parsed.redacted} does not answer: {error}.") from error


def _config(answer: Any) -> dict[str, str] | None:
    try:
        return {name: entry.value for name, entry in answer.result(ANSWER_SECONDS + 1).items()}
    except KafkaException as error:
        if error.args[0].code() != _REFUSED:
            raise
        return None
