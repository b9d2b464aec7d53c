"""Reading Kafka's lag cannot crash the process, and other applications' groups need a limited number of clients."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from pillarbox import Topic
from pillarbox.brokers.kafka import stopped_groups, subscriptions
from pillarbox.brokers.kafka.client import create_consumer
from pillarbox.brokers.subscriptions import SubscriptionReport
from services.access import unique
from services.waiting import wait_until
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.kafka_broker import PASSWORD, KafkaBroker
from tests.support.servers.kafka_misrouting import misroute_offset_requests

pytestmark = pytest.mark.services

QUERY = """
import json, sys
from pillarbox import Topic
from pillarbox.brokers.kafka.subscriptions import read_subscriptions

url, topic, *groups = sys.argv[1:]
report = read_subscriptions(url, [Topic(topic)], [(group, topic) for group in groups], timeout=60)
print(json.dumps([[item.consumer for item in report.subscriptions], report.searched, report.problem]))
"""


def commit(admin: AdminClient, group: str, topic: str, offset: int) -> None:
    def is_committed() -> bool:  # The coordinator may not know a new topic yet.
        request = ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0, offset)])
        future = admin.alter_consumer_group_offsets([request])[group]
        return not future.exception(60) and not future.result().topic_partitions[0].error

    wait_until(is_committed, 60)


@pytest.mark.parametrize("is_own", [pytest.param(True, marks=pytest.mark.long), False])
def test_a_moved_coordinator_hides_only_the_lag_of_its_group(
    kafka_admin: AdminClient, make_topic: MakeTopic, is_own: bool
) -> None:
    topic = make_topic(1)
    stock = unique("stock")
    moved = "0-" + unique("moved")  # Stopped groups are examined in alphabetical order.
    commit(kafka_admin, moved, topic, 0)

    own = [stock, moved] if is_own else [stock]
    with misroute_offset_requests(kafka_admin, moved) as url:
        output = subprocess.check_output([sys.executable, "-c", QUERY, url, topic, *own], timeout=100)

    consumers, searched, problem = json.loads(output)
    assert (consumers, searched) == ([stock], [])
    assert f"{moved!r} cannot be read: Failed to get committed offsets: Broker: Not coordinator" in problem


class Cluster:
    """A topic with ten records, of which our own group has read nine."""

    def __init__(self, broker: KafkaBroker) -> None:
        self.broker = broker
        self.admin = broker.admin()
        self.url = f"kafka://{broker.direct}"
        self.topic = broker.topic(unique("orders"))
        self.other_topic = broker.topic(unique("other"))
        self.clients: list[str] = []  # the groups for which the last query created a client
        self.groups: list[str] = []
        self.stock = self.add_group("stock", self.topic, 9)

        producer = Producer({"bootstrap.servers": broker.direct})
        for _ in range(10):
            producer.produce(self.topic, b"{}")
        assert producer.flush(60) == 0

    def add_group(self, prefix: str, topic: str, offset: int = 0) -> str:
        group = f"{prefix}-{self.topic}"
        commit(self.admin, group, topic, offset)
        self.groups.append(group)
        return group

    def query(self, *destinations: str) -> SubscriptionReport:
        self.clients.clear()
        topics = [Topic(name) for name in destinations]
        return subscriptions.read_subscriptions(self.url, topics, [(self.stock, self.topic)], timeout=60)

    def read_all_lags(self) -> dict[str, int]:
        wait_until(lambda: self.query(self.topic).searched, 60, "all groups to be examined")
        return lags_of(self.query(self.topic))


def lags_of(report: SubscriptionReport) -> dict[str, int]:
    return {subscription.consumer: subscription.waiting for subscription in report.subscriptions}


@pytest.fixture
def cluster(running_kafka: KafkaBroker, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    cluster = Cluster(running_kafka)

    def create_and_record(url: Any, group: str, *arguments: Any) -> Consumer:
        if group in cluster.groups:
            cluster.clients.append(group)
        return create_consumer(url, group, *arguments)

    monkeypatch.setattr(subscriptions, "create_consumer", create_and_record)
    yield cluster
    for future in cluster.admin.delete_consumer_groups(cluster.groups).values():
        future.result(60)


def test_later_queries_examine_the_next_stopped_groups_and_skip_the_unrelated_ones(cluster: Cluster) -> None:
    for number in range(stopped_groups.GROUPS_PER_QUERY):
        cluster.add_group(f"team{number}", cluster.other_topic)
    warehouse = cluster.add_group("warehouse", cluster.topic, 7)

    assert cluster.query().problem == ""  # the query of --until-empty
    assert cluster.clients == [cluster.stock]

    first = cluster.query(cluster.topic)
    assert (lags_of(first), first.searched) == ({cluster.stock: 1}, [])
    assert "consumer groups could not be examined" in first.problem

    assert cluster.read_all_lags() == {cluster.stock: 1, warehouse: 3}
    assert cluster.clients == [cluster.stock, warehouse]


@pytest.mark.long
def test_a_group_that_was_seen_running_is_examined_again_when_it_stops(cluster: Cluster) -> None:
    team = cluster.add_group("team", cluster.other_topic)
    assert team not in cluster.read_all_lags()

    with closing(Consumer({"bootstrap.servers": cluster.broker.direct, "group.id": team})) as member:
        member.subscribe([cluster.other_topic])
        wait_until(lambda: member.poll(0.1) or member.assignment(), 60)
        assert cluster.query(cluster.topic).problem == ""
        assert team not in cluster.clients
        member.commit(offsets=[TopicPartition(cluster.topic, 0, 6)], asynchronous=False)

    assert cluster.read_all_lags()[team] == 4


@pytest.mark.long
def test_offsets_in_an_open_transaction_do_not_hide_the_lag(cluster: Cluster) -> None:
    config = {"bootstrap.servers": cluster.broker.direct}
    producer = Producer({**config, "transactional.id": cluster.stock})
    producer.init_transactions(60)
    producer.begin_transaction()
    with closing(Consumer({**config, "group.id": cluster.stock})) as member:
        offsets = [TopicPartition(cluster.topic, 0, 10)]
        producer.send_offsets_to_transaction(offsets, member.consumer_group_metadata(), 60)

    assert lags_of(cluster.query()) == {cluster.stock: 1}
    producer.abort_transaction(60)


@pytest.mark.long
def test_denied_groups_are_not_checked_and_do_not_hide_a_later_group(cluster: Cluster) -> None:
    for number in range(stopped_groups.GROUPS_PER_QUERY):
        cluster.add_group(f"team{number}", cluster.other_topic)
    warehouse = cluster.add_group("warehouse", cluster.topic, 7)

    broker = cluster.broker
    cluster.url = f"kafka://alice:{PASSWORD}@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT"
    broker.grant_alice("TOPIC", cluster.topic, "READ")
    broker.grant_alice("GROUP", cluster.stock, "DESCRIBE")
    broker.grant_alice("GROUP", warehouse, "DESCRIBE")
    broker.grant_alice("BROKER", "kafka-cluster", "DESCRIBE")
    try:
        wait_until(lambda: lags_of(cluster.query(cluster.topic)) == {cluster.stock: 1, warehouse: 3}, 60)
        report = cluster.query(cluster.topic)
    finally:
        broker.allow_nothing()

    assert report.searched == []
    assert "authorization failed" in report.problem
