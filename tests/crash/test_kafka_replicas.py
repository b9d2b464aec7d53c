"""Kafka brokers are restarted under load, which can leave a topic with too few in-sync replicas.

These tests stop the shared servers, so they have the ``fault`` marker and run alone.
"""

import time
from collections.abc import Callable
from contextlib import closing

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.kafka.client import KafkaClients
from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable, Unknown
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order
from pillarbox_lab.sandboxes.kafka import observe_topics
from services.faults import ended, killed
from services.waiting import wait_until
from tests.support.brokers.outages import in_topic, inject_fault, leader, wait_until_in_sync
from tests.support.brokers.publisher_pump import OrderedPump, copies


@pytest.mark.long
@pytest.mark.fault
@pytest.mark.timeout(180)
def test_broker_restart_causes_no_loss_duplicate_or_reordering(
    kafka_url: str, kafka_admin: AdminClient, make_topic: Callable[..., str]
) -> None:
    """A clean shutdown hands the partitions over, and the idempotent producer's retries create no duplicates."""
    name = make_topic(1)
    with closing(open_publisher(kafka_url, timeout=10)) as publisher, OrderedPump(publisher, Topic(name)) as pump:
        with inject_fault(ended, f"kafka{leader(kafka_admin, name)}"):
            pump.wait_for_confirms(1_000)
        pump.wait_for_confirms(1_000)
    arrived = in_topic(kafka_url, name)
    assert_delivered_in_order(pump.sent, arrived)
    assert pump.odd == []
    assert copies(arrived) == 0
    wait_until_in_sync(kafka_admin, name)


@pytest.mark.fault
@pytest.mark.timeout(180)
def test_topic_with_too_few_replicas_is_unavailable_while_other_topics_work(
    kafka_url: str, kafka_admin: AdminClient, make_topic: Callable[..., str]
) -> None:
    """The broker returns NOT_ENOUGH_REPLICAS for this topic only, and `observe_topics` shows the missing replica.

    The killed broker is the one that the publisher asks for the topic's settings. Kafka names it at random.
    """
    strict, other = Topic(make_topic(1, min_insync_replicas="3")), Topic(make_topic(1))
    # The timeout must be longer than the time that the controller needs to notice the missing broker.
    clients = KafkaClients(parse_kafka_url(kafka_url, timeout=15))
    with closing(KafkaPublisher(clients.url, timeout=15, client=clients)) as publisher:
        publisher.open()
        assert set(map(type, publisher.publish([message(strict), message(other)]))) == {Confirmed}
        follower = leader(kafka_admin, strict.name) % 3 + 1
        wait_until(
            lambda: clients.admin().list_topics(strict.name, timeout=10).controller_id == follower,
            what="Kafka to name the follower as its controller",
        )
        with inject_fault(killed, f"kafka{follower}"):
            deadline = time.monotonic() + 60
            while True:
                strict_outcome, other_outcome = publisher.publish([message(strict), message(other)])
                assert not isinstance(strict_outcome, Rejected)
                assert not (isinstance(strict_outcome, Unknown) and strict_outcome.scope == "event")
                if isinstance(strict_outcome, Unavailable) and strict_outcome.scope == "destination":
                    break
                assert time.monotonic() < deadline, strict_outcome
            assert isinstance(other_outcome, Confirmed)
            assert "too few replicas in sync" in strict_outcome.reason or "in-sync replicas" in strict_outcome.reason
            (replication,) = observe_topics(kafka_url, [strict.name], timeout=15)
            assert (replication.replication_factor, replication.min_in_sync, replication.fewest_in_sync) == (3, 3, 2)
        deadline = time.monotonic() + 60
        while not isinstance(publisher.publish([message(strict)])[0], Confirmed):
            assert time.monotonic() < deadline
    wait_until_in_sync(kafka_admin, strict.name)
    wait_until_in_sync(kafka_admin, other.name)
