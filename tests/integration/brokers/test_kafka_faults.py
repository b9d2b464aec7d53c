"""Kafka publish outcomes during network faults and broker rejections."""

import threading
import time
from collections.abc import Callable
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from pillarbox.brokers.publishing import Confirmed, Outcome, Publisher, Rejected, Unavailable, Unknown
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, InvalidUrlError
from pillarbox.events.destination import Topic
from pillarbox.events.message import Message
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message, messages
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.kafka_publishing import OpenKafka
from tests.support.deadlines import FOREVER
from tests.support.servers.kafka_broker import KafkaBroker
from tests.support.servers.kafka_java import java_quota


@pytest.fixture
def broker(proxied_kafka: KafkaBroker) -> KafkaBroker:
    return proxied_kafka


pytestmark = pytest.mark.services


# The network --------------------------------------------------------------------------------------------------------


def test_publishing_resumes_after_a_lost_connection(broker: KafkaBroker, open_kafka: OpenKafka) -> None:
    """No restart is needed, and no message fails if the broker is immediately reachable again."""
    destination = Topic(broker.topic(unique("t")))
    with closing(open_kafka(broker.url, timeout=10)) as publisher:
        for _ in range(3):
            assert confirmed(publisher.publish(messages(destination, 10))) == 10
            broker.proxy.cut()
        assert confirmed(publisher.publish(messages(destination, 10))) == 10


def test_outage_is_reported_before_the_deadline_and_its_messages_are_not_sent_later(
    broker: KafkaBroker, open_kafka: OpenKafka
) -> None:
    destination = Topic(broker.topic(unique("t")))
    with closing(open_kafka(broker.url, timeout=FOREVER)) as publisher:
        publisher.publish([message(destination, payload=b"before")])
        broker.proxy.refuse()
        first = publisher.publish(messages(destination, 50))  # This batch discovers the outage.
        assert not any(isinstance(outcome, (Confirmed, Rejected)) for outcome in first)
        second = publisher.publish(messages(destination, 50))  # The outage is already known for this batch.
        assert {type(outcome) for outcome in second} == {Unavailable}
        broker.proxy.heal()
        wait_until(lambda: confirmed(publisher.publish([message(destination, payload=b"after")])) == 1)
    assert set(records(broker, destination.name)) == {b"before", b"after"}


@pytest.mark.long
def test_quota_throttling_does_not_count_as_an_attempt(
    broker: KafkaBroker, open_kafka: OpenKafka, caplog: pytest.LogCaptureFixture
) -> None:
    """The broker responds and then stops reading from the client for half a minute."""
    destination, client = Topic(broker.topic(unique("t"))), unique("c")
    java_quota(broker.direct, client, 20_000)
    with closing(open_kafka(f"{broker.url}?client.id={client}", timeout=5)) as publisher:
        large = [message(destination, payload=b"x" * 10_000) for _ in range(80)]
        assert confirmed(publisher.publish(large)) == 80
        outcomes = publisher.publish(large)
    late = [outcome for outcome in outcomes if isinstance(outcome, Unknown)]
    assert late
    assert all("quota" in outcome.reason for outcome in late)
    assert not any(outcome.scope == "event" for outcome in late)
    assert f"a quota is throttling client '{client}'" in caplog.text


def test_only_reported_messages_are_confirmed_when_the_client_queue_is_full(
    broker: KafkaBroker, open_kafka: OpenKafka
) -> None:
    """The batch is much larger than the client's queue, and the broker becomes unavailable in the middle of it."""
    destination = Topic(broker.topic(unique("t"), 2))
    url = f"{broker.url}?queue.buffering.max.messages=1000&linger.ms=1"
    batch = messages(destination, 20_000)
    with closing(open_kafka(url, timeout=5)) as publisher:
        wait_for_outcomes = in_background(publisher, batch)
        wait_until(lambda: sum(end_offsets(broker, destination.name)) > 2_000)
        broker.proxy.refuse()
        outcomes = wait_for_outcomes()
    assert len(outcomes) == 20_000
    broker.proxy.heal()
    stored = records(broker, destination.name)
    confirmed_messages = [
        outgoing for outgoing, outcome in zip(batch, outcomes, strict=True) if isinstance(outcome, Confirmed)
    ]
    assert 0 < len(confirmed_messages) < 20_000
    assert {outgoing.payload for outgoing in confirmed_messages} <= set(stored)
    assert not any(isinstance(outcome, Rejected) for outcome in outcomes)


def test_a_small_client_queue_loses_nothing(broker: KafkaBroker, open_kafka: OpenKafka) -> None:
    destination = Topic(broker.topic(unique("t"), 2))
    url = f"{broker.url}?queue.buffering.max.messages=500"
    with closing(open_kafka(url, timeout=20)) as publisher:
        assert confirmed(publisher.publish(messages(destination, 5_000))) == 5_000
    assert len(set(records(broker, destination.name))) == 5_000


def test_messages_that_do_not_fit_in_the_client_queue_are_unavailable_and_unsent(
    broker: KafkaBroker, open_kafka: OpenKafka
) -> None:
    """The queue holds 100 messages and no responses arrive. Those 100 may be stored, but the others cannot be."""
    destination = Topic(broker.topic(unique("t")))
    with closing(open_kafka(f"{broker.url}?queue.buffering.max.messages=100", timeout=3)) as publisher:
        assert confirmed(publisher.publish([message(destination)])) == 1
        broker.proxy.drop_responses()
        outcomes = publisher.publish(messages(destination, 300, keys=300))
        kinds = [type(outcome) for outcome in outcomes]
        assert kinds == [Unknown] * 100 + [Unavailable] * 200
        assert "not sent" in outcomes[-1].reason
        assert sum(end_offsets(broker, destination.name)) <= 101
        broker.proxy.heal()


# The broker's refusals ----------------------------------------------------------------------------------------------


def test_deleted_topic_causes_a_retryable_rejection(broker: KafkaBroker, open_kafka: OpenKafka) -> None:
    deleted = Topic(broker.topic(unique("t")))
    with closing(open_kafka(broker.url, timeout=10)) as publisher:
        assert confirmed(publisher.publish([message(deleted)])) == 1
        admin = broker.admin()
        admin.delete_topics([deleted.name])[deleted.name].result(10)
        (outcome,) = publisher.publish([message(deleted)])
    assert isinstance(outcome, Rejected)
    assert (outcome.scope, outcome.certain) != ("event", True)


def test_unauthorized_topic_is_rejected_without_affecting_other_topics(
    broker: KafkaBroker, open_kafka: OpenKafka
) -> None:
    allowed, secret = Topic(broker.topic(unique("t"))), Topic(broker.topic(unique("t")))
    broker.allow_alice(allowed.name)
    with closing(open_kafka(alice(broker, "wonderland"), timeout=10)) as publisher:
        outcomes = publisher.publish([message(allowed), message(secret), message(allowed)])
    assert confirmed([outcomes[0], outcomes[2]]) == 2
    assert isinstance(outcomes[1], Rejected)
    assert (outcomes[1].scope, outcomes[1].certain) == ("destination", True)
    assert "not authorized" in outcomes[1].reason
    assert outcomes[1].cause == "access-denied"


def test_invalid_topic_name_is_rejected_permanently(broker: KafkaBroker, open_kafka: OpenKafka) -> None:
    with closing(open_kafka(broker.url, timeout=10)) as publisher:
        for name in ("no spaces allowed", "x" * 255, "☃"):
            (outcome,) = publisher.publish([message(Topic(name))])
            assert isinstance(outcome, Rejected), name
            assert (outcome.scope, outcome.certain) == ("event", True), name


# At start -----------------------------------------------------------------------------------------------------------


def test_PB_008_a_wrong_password_is_refused_before_the_deadline(broker: KafkaBroker) -> None:
    with pytest.raises(AccessDeniedError) as caught:
        open_publisher(alice(broker, "s3cret"), timeout=FOREVER)
    assert "s3cret" not in str(caught.value)


def test_PB_005_startup_error_names_the_unreachable_or_frozen_broker(broker: KafkaBroker) -> None:
    for fault in (broker.proxy.refuse, broker.proxy.freeze):
        fault()
        with pytest.raises(BrokerUnavailableError) as caught:
            open_publisher(broker.url, timeout=3)
        assert f"127.0.0.1:{broker.proxy.port}" in str(caught.value)
        broker.proxy.heal()


def test_PB_005_tls_to_a_plaintext_port_is_reported(broker: KafkaBroker) -> None:
    with pytest.raises(BrokerUnavailableError, match="TLS"):
        open_publisher(f"{broker.url}?security.protocol=SSL", timeout=5)


def test_PB_002_unknown_client_option_is_an_invalid_url(broker: KafkaBroker) -> None:
    with pytest.raises(InvalidUrlError, match=r"no\.such\.option"):
        open_publisher(f"{broker.url}?no.such.option=1", timeout=5)


# Helpers ------------------------------------------------------------------------------------------------------------


def alice(broker: KafkaBroker, password: str) -> str:
    return f"kafka://alice:{password}@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT"


def confirmed(outcomes: list[Outcome]) -> int:
    return sum(isinstance(outcome, Confirmed) for outcome in outcomes)


def end_offsets(broker: KafkaBroker, topic: str) -> list[int]:
    with closing(Consumer({"bootstrap.servers": broker.direct, "group.id": "reader", "log_level": 0})) as consumer:
        partitions = consumer.list_topics(topic, timeout=10).topics[topic].partitions
        return [consumer.get_watermark_offsets(TopicPartition(topic, n), timeout=10)[1] for n in partitions]


def records(broker: KafkaBroker, topic: str) -> list[bytes]:
    """Read all message bodies from the topic, bypassing the proxy."""
    with closing(Consumer({"bootstrap.servers": broker.direct, "group.id": "reader", "log_level": 0})) as consumer:
        consumer.assign([TopicPartition(topic, n, 0) for n in range(len(end_offsets(broker, topic)))])
        results: list[bytes] = []
        deadline = time.monotonic() + 15
        while len(results) < sum(end_offsets(broker, topic)) and time.monotonic() < deadline:
            results.extend(record.value() for record in consumer.consume(1_000, timeout=0.2))
        return results


def in_background(publisher: Publisher, batch: list[Message]) -> Callable[[], list[Outcome]]:
    """Publish on another thread. Return a function that waits for the outcomes."""
    results: list[Outcome] = []
    thread = threading.Thread(target=lambda: results.extend(publisher.publish(batch)))
    thread.start()

    def result() -> list[Outcome]:
        thread.join(60)
        return results

    return result
