"""Kafka producer epochs, tested with scripted producers: when messages are produced, and what their outcomes are."""

from __future__ import annotations

import json
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import KafkaError, murmur2

from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.kafka.url import gapless_config, parse_kafka_url
from pillarbox.brokers.partitioning import PartitionCount
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unknown, Withheld
from pillarbox.errors import InvalidUrlError
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import messages
from tests.support.brokers.scripted_kafka import TOPIC, ClientByKind, GaplessProducer, ScriptedProducer, fails, kinds


class SilentProducer(GaplessProducer):
    """A producer that never delivers a report."""

    def flush(self, timeout: float) -> int:
        return len(self.queue)


def publish(batch: list[Message], timeout: float = 5, **producers: list[ScriptedProducer]) -> list[Outcome]:
    url = parse_kafka_url("kafka://nowhere", timeout=timeout)
    return KafkaPublisher(url, timeout=timeout, client=ClientByKind(**producers)).publish(batch)


def test_new_producer_gets_one_message_per_key_before_the_rest() -> None:
    producer = GaplessProducer(lambda _: None)
    assert set(kinds(publish(messages(TOPIC, 6, keys=2), gapless=[producer]))) == {Confirmed}
    assert producer.batches == [[b"0", b"1"], [b"2", b"3", b"4", b"5"]]


def test_rejected_message_ends_its_producer_and_blocks_only_its_key() -> None:
    sent = messages(TOPIC, 9, keys=3)
    sent[4] = sent[4]._replace(payload=b"large")
    first, second = GaplessProducer(fails(KafkaError.MSG_SIZE_TOO_LARGE, b"large")), GaplessProducer(lambda _: None)
    outcomes = publish(sent, gapless=[first, second])
    assert kinds(outcomes) == [Confirmed] * 4 + [Rejected, Confirmed, Confirmed, Withheld, Confirmed]
    assert second.batches == [[b"5", b"6"], [b"8"]], "the new producer must be primed again"


def test_messages_larger_than_a_rejected_one_are_sent_individually() -> None:
    sent = messages(TOPIC, 6, keys=6)
    sent[2] = sent[2]._replace(payload=b"x" * 10)
    sent[4] = sent[4]._replace(payload=b"x" * 11)
    first, second = GaplessProducer(fails(KafkaError.MSG_SIZE_TOO_LARGE, b"x" * 10)), GaplessProducer(lambda _: None)
    isolated = ScriptedProducer(fails(KafkaError.MSG_SIZE_TOO_LARGE))
    outcomes = publish(sent, gapless=[first, second], isolated=[isolated])
    assert Counter(kinds(outcomes)) == {Confirmed: 4, Rejected: 2}
    assert isolated.sent == [b"x" * 11]


def test_isolated_producer_is_replaced_after_a_report_without_an_offset() -> None:
    """That producer would confirm nothing more in the partition, so the relay would repeat the message forever."""

    class ProducerWithoutOffsets(ScriptedProducer):
        def flush(self, timeout: float) -> int:
            while self.queue:
                _, report = self.queue.pop(0)
                report(None, SimpleNamespace(partition=lambda: 0, offset=lambda: None))
            return 0

    sent = messages(TOPIC, 2, keys=2)
    sent[0] = sent[0]._replace(payload=b"x" * 10)  # After its rejection, the next one needs the isolated producer.
    sent[1] = sent[1]._replace(payload=b"x" * 11)
    client = ClientByKind(
        gapless=[GaplessProducer(fails(KafkaError.MSG_SIZE_TOO_LARGE, b"x" * 10)) for _ in range(3)],
        isolated=[ProducerWithoutOffsets(lambda _: None), ScriptedProducer(lambda _: None)],
    )
    publisher = KafkaPublisher(parse_kafka_url("kafka://nowhere", timeout=5), timeout=5, client=client)

    assert kinds(publisher.publish(sent)) == [Rejected, Unknown]
    assert kinds(publisher.publish(sent)) == [Rejected, Confirmed]


@pytest.mark.parametrize(
    ("code", "fields", "producers"),
    [
        (KafkaError.MSG_SIZE_TOO_LARGE, {"payload": bytes(1_000_000)}, 1),
        (KafkaError.MSG_SIZE_TOO_LARGE, {"payload": bytes(999_000)}, 2),
        (KafkaError.MSG_SIZE_TOO_LARGE, {"payload": bytes(6_000)}, 4),
        (KafkaError.MSG_SIZE_TOO_LARGE, {"headers": json.dumps({"note": "x" * 6_000})}, 4),
        (KafkaError.MSG_SIZE_TOO_LARGE, {"headers": json.dumps({"note": "€" * 6_000, "empty": None})}, 3),
        (KafkaError.MSG_SIZE_TOO_LARGE, {"headers": json.dumps(dict.fromkeys(range(3_000), ""))}, 3),
        (KafkaError.INVALID_RECORD, {}, 2),
    ],
)
def test_record_batches_shrink_only_until_each_rejected_message_is_alone(
    code: int, fields: dict[str, Any], producers: int
) -> None:
    """A broker can reject two requests before the producer stops. The reports look like those of one record batch."""
    sent = [message._replace(**fields) for message in messages(TOPIC, 2, keys=2)]
    available = [ScriptedProducer(fails(code)) for _ in range(20)]
    assert kinds(publish(sent, gapless=available.copy())) == [Rejected, Rejected]
    assert sum(bool(producer.sent) for producer in available) == producers


@pytest.mark.parametrize("other_payload", [b"small", b"oversized"])
def test_oversized_message_does_not_withhold_an_earlier_one_that_awaits_a_resend(other_payload: bytes) -> None:
    """With several requests in flight, a broker can reject a message for its size after the previous one failed."""
    sent = messages(TOPIC, 8, keys=2)
    large = bytes(1_000_000)
    sent[2] = sent[2]._replace(payload=large if other_payload == b"oversized" else other_payload)
    sent[5] = sent[5]._replace(payload=large)
    too_large = fails(KafkaError.MSG_SIZE_TOO_LARGE, large)
    purged = fails(KafkaError._PURGE_QUEUE, b"3", b"4", b"6", b"7")
    first = ScriptedProducer(lambda value: too_large(value) or purged(value))

    later = [GaplessProducer(too_large) for _ in range(2)]
    outcomes = publish(sent, gapless=[first, *later], isolated=[ScriptedProducer(too_large)])

    assert kinds(outcomes[1::2]) == [Confirmed, Confirmed, Rejected, Withheld]


@pytest.mark.parametrize(
    ("options", "expected"), [("", 1), ("max.in.flight=5", 5), ("max.in.flight.requests.per.connection=2", 2)]
)
def test_url_chooses_the_number_of_requests_in_flight(options: str, expected: int) -> None:
    config = gapless_config(parse_kafka_url(f"kafka://nowhere?{options}", timeout=5), batch_size=1_000)
    assert [value for name, value in config.items() if name.startswith("max.in.flight")] == [expected]


@pytest.mark.parametrize("value", ["0", "6", "five", "5&max.in.flight.requests.per.connection=1"])
def test_invalid_number_of_requests_in_flight_is_refused(value: str) -> None:
    with pytest.raises(InvalidUrlError, match="from 1 to 5"):
        KafkaPublisher.from_url(f"kafka://nowhere?max.in.flight={value}", timeout=5)


def test_nothing_is_retried_after_a_failure_that_identifies_no_message() -> None:
    producer = GaplessProducer(fails(KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, b"2"))
    outcomes = publish(messages(TOPIC, 6, keys=2), gapless=[producer])
    assert kinds(outcomes) == [Confirmed, Confirmed] + [Unknown] * 4


def test_produced_messages_are_unknown_at_the_deadline_and_the_rest_withheld() -> None:
    outcomes = publish(messages(TOPIC, 6, keys=2), timeout=1, gapless=[SilentProducer(lambda _: None)])
    assert kinds(outcomes) == [Unknown, Unknown] + [Withheld] * 4


class TwoPartitions(ScriptedProducer):
    """Describes a topic with two partitions, and confirms each message in the one that was chosen for it."""

    def __init__(self) -> None:
        super().__init__(lambda _: None)
        self.batches: list[list[int]] = []

    def list_topics(self, name: str, timeout: float) -> Any:
        cluster = super().list_topics(name, timeout)
        cluster.topics[name].partitions[1] = cluster.topics[name].partitions[0]
        return cluster

    def produce(self, topic: str, value: bytes, key: str | None, partition: int, report: Any, *rest: object) -> None:
        self.queue.append((partition, report))

    def flush(self, timeout: float) -> int:
        queue, self.queue = self.queue, []
        self.batches.append([partition for partition, _ in queue])
        for partition, report in queue:
            report(None, SimpleNamespace(partition=lambda number=partition: number, offset=lambda: 0))
        return 0


def publish_to(publisher: KafkaPublisher, *partitions: int) -> list[type[Outcome]]:
    """Publish one message for each entry, with the key that belongs into that one of two partitions."""
    keys = {murmur2(key.encode(), 2): key for key in "abcdefgh"}
    batch = messages(TOPIC, len(partitions))
    return kinds(publisher.publish([each._replace(key=keys[n]) for each, n in zip(batch, partitions, strict=True)]))


def test_each_partition_is_primed_separately() -> None:
    producer = TwoPartitions()
    client = ClientByKind(metadata=[producer], gapless=[producer])
    publisher = KafkaPublisher(client.url, timeout=5, client=client)

    publish_to(publisher, 0)
    publish_to(publisher, 0, 0, 1, 1)
    assert producer.batches == [[0], [0, 0, 1], [1]]


def test_a_relays_keys_move_only_with_its_record_and_then_get_a_new_producer() -> None:
    first, second = TwoPartitions(), TwoPartitions()
    client = ClientByKind(metadata=[first], gapless=[first, second], isolated=[first, second])
    publisher = KafkaPublisher(client.url, timeout=5, client=client)
    publisher.partition_counts.recorded = {}
    assert publish_to(publisher, 1) == [Withheld]
    assert publisher.partition_counts.changed == {TOPIC.name: (2, False)}

    publisher.partition_counts.recorded = {TOPIC.name: PartitionCount(1, 1)}  # The topic has grown since.
    assert publish_to(publisher, 1) == [Withheld]

    for used in (1, 2):
        publisher.partition_counts.recorded = {TOPIC.name: PartitionCount(used, 2)}
        assert publish_to(publisher, 1) == [Confirmed]

    assert (first.batches, second.batches, client.producer("isolated")) == ([[0]], [[1]], second)
