"""The Kafka publisher with a scripted client: the outcome of each error code, and replacement of failed producers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException

from pillarbox.brokers.kafka.errors import classify_error
from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.kafka.topics import TopicCache
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import message, messages
from tests.support.brokers.scripted_kafka import TOPIC, ScriptedClient, ScriptedProducer, fails


def publish(batch: list[Message], *producers: ScriptedProducer) -> list[Outcome]:
    return KafkaPublisher(
        parse_kafka_url("kafka://nowhere", timeout=5), timeout=5, client=ScriptedClient(*producers)
    ).publish(batch)


def test_only_the_failed_messages_of_a_batch_are_rejected() -> None:
    """Each message's outcome comes from its own delivery report, not from the result of the call."""
    outcomes = publish(messages(TOPIC, 10), ScriptedProducer(fails(KafkaError.INVALID_RECORD, b"3", b"7")))
    assert [type(outcome) for outcome in outcomes] == [
        Rejected if index in (3, 7) else Confirmed for index in range(10)
    ]


@pytest.mark.parametrize(
    ("code", "outcome"),
    [
        (KafkaError.MSG_SIZE_TOO_LARGE, Rejected("", scope="event", certain=True)),
        (KafkaError.INVALID_RECORD, Rejected("", scope="event", certain=True)),
        (KafkaError.TOPIC_EXCEPTION, Rejected("", scope="event", certain=True)),
        (
            KafkaError.TOPIC_AUTHORIZATION_FAILED,
            Rejected("", scope="destination", certain=True, cause="access-denied"),
        ),
        (KafkaError.INVALID_TIMESTAMP, Rejected("", scope="destination", certain=True)),
        (KafkaError.CLUSTER_AUTHORIZATION_FAILED, Unavailable("", cause="access-denied")),
        (
            KafkaError.UNKNOWN_TOPIC_OR_PART,
            Rejected("", scope="destination", certain=True, cause="destination-missing"),
        ),
        (KafkaError._UNKNOWN_TOPIC, Rejected("", scope="destination", certain=True, cause="destination-missing")),
        (KafkaError.NOT_ENOUGH_REPLICAS, Unavailable("", scope="destination", cause="too-few-replicas")),
        (KafkaError.LEADER_NOT_AVAILABLE, Unavailable("", scope="destination", cause="too-few-replicas")),
        (KafkaError._QUEUE_FULL, Unavailable("")),
        (KafkaError._MSG_TIMED_OUT, Unknown("", scope="event")),
        (KafkaError.REQUEST_TIMED_OUT, Unknown("", scope="event")),
        (KafkaError._PURGE_INFLIGHT, Unknown("", scope="event")),
        (KafkaError._PURGE_QUEUE, Unknown("")),
        (KafkaError._TRANSPORT, Unknown("")),
        (KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, Unknown("")),
        (KafkaError._FATAL, Unknown("")),
        (KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND, Unknown("", cause="too-few-replicas")),
        (KafkaError.UNKNOWN, Unknown("", scope="event")),
        (32_000, Unknown("", scope="event")),
    ],
)
def test_each_error_code_maps_to_its_outcome(code: int, outcome: Outcome) -> None:
    classified = classify_error(code, "text")
    if isinstance(outcome, Unavailable) or (isinstance(outcome, Unknown) and outcome.scope != "event"):
        outcome = replace(outcome, certain=True)  # Other partitions may accept events in the meantime.
    assert replace(classified, reason="") == outcome
    assert classified.reason


def test_timeout_marks_the_destination_unhealthy_if_too_few_replicas_are_in_sync() -> None:
    timed_out = fails(KafkaError._MSG_TIMED_OUT)
    (healthy,) = publish([message(TOPIC)], ScriptedProducer(timed_out, isrs=2))
    (starved,) = publish([message(TOPIC)], ScriptedProducer(timed_out, isrs=1))
    assert isinstance(healthy, Unknown)
    assert healthy.scope == "event"
    assert isinstance(starved, Unknown)
    assert starved.scope != "event"
    assert "too few replicas" in starved.reason
    assert (healthy.cause, starved.cause) == (None, "too-few-replicas")


def test_cluster_is_checked_before_sending_after_an_outage() -> None:
    first = ScriptedProducer(fails(KafkaError._MSG_TIMED_OUT), isrs=1)
    publisher = KafkaPublisher(parse_kafka_url("kafka://h", timeout=5), timeout=5, client=ScriptedClient(first))
    publisher.publish([message(TOPIC, payload=b"1")])
    (outcome,) = publisher.publish([message(TOPIC, payload=b"2")])
    assert isinstance(outcome, Unavailable)
    assert first.sent == [b"1"]
    first.isrs, first.answer = 3, lambda value: None
    assert isinstance(publisher.publish([message(TOPIC, payload=b"3")])[0], Confirmed)


def test_oversized_batch_is_resent_in_smaller_batches() -> None:
    together = ScriptedProducer(fails(KafkaError.MSG_SIZE_TOO_LARGE, b"2", b"3", b"4"))
    smaller = ScriptedProducer(fails(KafkaError.MSG_SIZE_TOO_LARGE, b"3"))
    outcomes = publish(messages(TOPIC, 6), together, smaller)
    assert [type(outcome) for outcome in outcomes] == [Rejected if index == 3 else Confirmed for index in range(6)]
    assert smaller.sent == [b"2", b"3", b"4"]


def test_message_rejected_by_produce_does_not_affect_the_others() -> None:
    class RejectingProducer(ScriptedProducer):
        def produce(self, topic: str, value: bytes, *rest: Any) -> None:
            if value == b"1":
                raise KafkaException(KafkaError(KafkaError.MSG_SIZE_TOO_LARGE))
            super().produce(topic, value, *rest)

    outcomes = publish(messages(TOPIC, 3), RejectingProducer(lambda value: None))
    assert [type(outcome) for outcome in outcomes] == [Confirmed, Rejected, Confirmed]


def test_full_client_queue_applies_backpressure() -> None:
    """A BufferError drops nothing. The publisher processes reports until the queue has room."""

    class SmallQueueProducer(ScriptedProducer):
        def produce(self, *arguments: Any, **named: Any) -> None:
            if len(self.queue) >= 10:
                raise BufferError("Local: Queue full")
            super().produce(*arguments, **named)

        def poll(self, timeout: float) -> int:
            return self.flush(timeout)

    outcomes = publish(messages(TOPIC, 100), SmallQueueProducer(lambda value: None))
    assert [type(outcome) for outcome in outcomes] == [Confirmed] * 100


def test_producer_is_replaced_after_a_fatal_error() -> None:
    """A fatal error ends the producer but not the publisher. A message without a report is Unknown."""

    class FatalError(KafkaError):
        def fatal(self) -> bool:
            return True

    first = ScriptedProducer(lambda value: FatalError(KafkaError._FATAL))
    second = ScriptedProducer(lambda value: None)
    publisher = KafkaPublisher(parse_kafka_url("kafka://h", timeout=5), timeout=5, client=ScriptedClient(first, second))
    assert isinstance(publisher.publish([message(TOPIC)])[0], Unknown)
    assert isinstance(publisher.publish([message(TOPIC)])[0], Confirmed)
    assert len(second.sent) == 1


def test_unreported_messages_are_purged_at_the_deadline_and_the_producer_is_discarded() -> None:
    first, second = ScriptedProducer(lambda value: None), ScriptedProducer(lambda value: None)
    first.stuck = True
    publisher = KafkaPublisher(
        parse_kafka_url("kafka://h", timeout=0.5), timeout=0.5, client=ScriptedClient(first, second)
    )
    (outcome,) = publisher.publish([message(TOPIC)])
    assert isinstance(outcome, Unknown)
    assert len(first) == 0
    assert isinstance(publisher.publish([message(TOPIC)])[0], Confirmed)
    assert len(second.sent) == 1


def test_lowering_min_insync_replicas_ends_the_outage() -> None:
    client = ScriptedClient(ScriptedProducer(lambda _: None, isrs=1))
    topics = TopicCache(client)
    assert topics.fetch_state(TOPIC.name, 1).unwritable
    client.min_in_sync = "1"
    topics.forget_all()  # The publisher does this before each batch during an outage.
    assert not topics.fetch_state(TOPIC.name, 1).unwritable
