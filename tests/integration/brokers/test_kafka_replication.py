"""Inspection of a topic's replication: the replication factor, min.insync.replicas and the in-sync replicas."""

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Event, Outbox, install
from pillarbox.brokers.kafka.topics import TopicReplication
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Topic
from pillarbox.wiring.relays import relay_for
from pillarbox_lab.sandboxes.kafka import observe_topics
from services.access import bootstrap_of, create_topic, unique
from tests.support.servers.kafka_broker import KafkaBroker


@pytest.fixture
def unreplicated_topic(kafka_admin: AdminClient) -> Iterator[str]:
    """A topic with a single replica."""
    name = create_topic(kafka_admin, 2, 1, {})
    yield name
    kafka_admin.delete_topics([name], operation_timeout=20)[name].result(30)


def test_replication_is_reported_for_each_topic(
    kafka_url: str, make_topic: Callable[..., str], unreplicated_topic: str
) -> None:
    safe, weak = make_topic(3), make_topic(3, min_insync_replicas="1")
    topics = {
        info.topic: info for info in observe_topics(kafka_url, [safe, weak, unreplicated_topic, unique("missing")])
    }
    assert topics.keys() == {safe, weak, unreplicated_topic}
    assert (topics[safe].replication_factor, topics[safe].min_in_sync, topics[safe].fewest_in_sync) == (3, 2, 3)
    assert [set(topics[safe].in_sync[number]) for number in range(3)] == [{1, 2, 3}] * 3
    assert not list(topics[safe].find_risks())
    assert (topics[weak].replication_factor, topics[weak].min_in_sync, topics[weak].acknowledged_by) == (3, 1, 1)
    assert (topics[unreplicated_topic].replication_factor, topics[unreplicated_topic].acknowledged_by) == (1, 1)


def test_relay_records_partition_and_offset_in_the_receipt(
    kafka_url: str, make_topic: Callable[..., str], sqlite_url: str
) -> None:
    orders, other = make_topic(3), make_topic(1)
    engine = create_engine(sqlite_url)
    install(engine)
    outbox = Outbox(bind=engine)
    with Session(engine) as session, session.begin():
        for number in range(30):
            event = Event({"n": number}, type="thing.happened", aggregate=("thing", number))
            outbox.add(session, event, to=Topic(other if number % 3 == 0 else orders))
    relay_for(sqlite_url, kafka_url).run(until_empty=True)
    columns = "event_id, destination, broker_partition, broker_offset"
    with engine.connect() as connection:
        rows = connection.execute(
            text(f"SELECT {columns} FROM pillarbox_receipt JOIN pillarbox_event USING (id)")
        ).all()
    receipts = {(topic, partition, offset): event_id for event_id, topic, partition, offset in rows}
    assert len(receipts) == 30
    assert receipts == ids_in(kafka_url, orders, other)
    engine.dispose()


def test_replicas_are_reported_without_permission_to_read_the_configuration(proxied_kafka: KafkaBroker) -> None:
    topic = proxied_kafka.topic(unique("t"), 2)
    proxied_kafka.allow_alice(topic)
    url = f"kafka://alice:wonderland@{proxied_kafka.sasl_address}?security.protocol=SASL_PLAINTEXT"
    assert observe_topics(url, [topic]) == (TopicReplication(topic, {0: (1,), 1: (1,)}, {0: (1,), 1: (1,)}, None),)


def test_PB_005_error_names_the_unreachable_cluster(proxied_kafka: KafkaBroker) -> None:
    proxied_kafka.proxy.refuse()
    with pytest.raises(BrokerUnavailableError, match=str(proxied_kafka.proxy.port)):
        observe_topics(proxied_kafka.url, ["t"], timeout=1)


@pytest.mark.parametrize(
    ("replicas", "needed", "acknowledged_by"),
    [(3, 2, 2), (3, 1, 1), (3, 5, 3), (2, 2, 2), (1, 2, 1), (1, None, 1), (3, None, None)],
)
def test_a_topic_has_a_risk_if_one_replica_is_known_to_acknowledge_alone(
    replicas: int, needed: int | None, acknowledged_by: int | None
) -> None:
    brokers = tuple(range(replicas))
    seen = TopicReplication("t", {0: brokers}, {0: brokers[:1]}, needed)
    assert seen.acknowledged_by == acknowledged_by
    assert any(seen.find_risks()) == (acknowledged_by == 1)


def ids_in(url: str, *topics: str) -> dict[tuple[str, int, int], str]:
    """Return the event ID of each record by (topic, partition, offset)."""
    settings = {"bootstrap.servers": bootstrap_of(url), "group.id": "reader", "log_level": 0}
    with closing(Consumer(settings)) as consumer:
        partitions = [
            TopicPartition(topic, number, 0)
            for topic in topics
            for number in consumer.list_topics(topic, timeout=10).topics[topic].partitions
        ]
        remaining = sum(consumer.get_watermark_offsets(partition, timeout=10)[1] for partition in partitions)
        consumer.assign(partitions)
        results: dict[tuple[str, int, int], str] = {}
        while remaining > len(results):
            records = consumer.consume(remaining, timeout=10)
            assert records, f"{remaining - len(results)} records are missing"
            results |= {
                (record.topic(), record.partition(), record.offset()): dict(record.headers())["id"].decode()
                for record in records
            }
        return results
