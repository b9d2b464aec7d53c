"""Where a new consumer starts in a topic that already has messages."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewPartitions
from sqlalchemy import Engine

from pillarbox import Consumer, install
from pillarbox.brokers import HistorySource
from pillarbox.brokers.database.sql import maintenance
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.errors import InvalidConsumerError
from pillarbox_lab.brokers import make_source
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from services.access import bootstrap_of, unique
from services.waiting import wait_until
from tests.support.brokers.any_broker import open_broker
from tests.support.brokers.memory import InMemory


@pytest.fixture
def broker(request: pytest.FixtureRequest) -> Iterator[Any]:
    if request.param == "memory":
        yield InMemory()
        return
    with open_broker(request, request.param) as broker:
        yield broker


@pytest.fixture
def database(sqlite_url: str) -> Iterator[Engine]:
    engine = consumer_engine(sqlite_url)
    install(engine, ["inbox"])
    yield engine
    engine.dispose()


def consume(harness: ConsumerHarness, name: str, count: int) -> None:
    with harness.recording_consumer(name, start_at="latest").start() as running:
        running.wait_until(lambda: running.stats.applied >= count, WAIT)


def open_at_latest(harness: SourceHarness, source: str) -> None:
    with closing(make_source(harness.under_test.broker, harness.consumer, [source], {})) as member:
        assert isinstance(member, HistorySource)
        member.start_at_latest([source])
        member.open()


@pytest.mark.parametrize("broker", ["memory", "database", "redis", "nats", "kafka"], indirect=True)
def test_history_is_skipped_once_even_if_the_consumer_restarts_before_its_first_event(
    broker: Any, database: Engine
) -> None:
    harness, name = ConsumerHarness(broker, database), unique("mail")
    harness.send(*[harness.message(n, key=f"k{n}") for n in range(10)])
    consume(harness, name, 0)
    harness.send(*[harness.message(10 + n, key=f"k{n}") for n in range(10)])
    consume(harness, name, 10)
    assert sorted(map(int, harness.notes())) == [*range(10, 20)]


@pytest.mark.parametrize("broker", ["database", "redis", "nats", "kafka"], indirect=True)
def test_a_position_that_the_broker_already_has_is_kept(broker: Any) -> None:
    harness = SourceHarness(broker)
    open_at_latest(harness, harness.source)
    (waiting,) = harness.send(harness.message())
    open_at_latest(harness, harness.source)
    with harness.member() as member:
        assert fetch(member, 1)[0].headers["id"] == waiting


@pytest.mark.matrix("once")
@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_consumer_whose_position_was_lost_does_not_skip_events_again(
    broker: Any, database_url: str, request: pytest.FixtureRequest
) -> None:
    engine = consumer_engine(database_url)
    request.addfinalizer(engine.dispose)
    install(engine, ["inbox"])
    harness, name = ConsumerHarness(broker, engine), unique("mail")
    consume(harness, name, 0)
    broker.streams.client.delete(harness.source)
    harness.send(harness.message(1))
    consume(harness, name, 1)
    assert harness.notes() == ["1"]

    with engine.begin() as connection:  # After `pillarbox retire`, the name belongs to a new consumer.
        heartbeats.remove(connection, name)
    broker.streams.client.xgroup_destroy(harness.source, name)
    harness.send(harness.message(2))
    consume(harness, name, 0)
    assert broker.unacknowledged(harness.source, name) == 0
    assert harness.notes() == ["1"]


@pytest.mark.parametrize("broker", ["kafka"], indirect=True)
def test_a_kafka_partition_that_is_added_later_is_read_from_its_beginning(broker: Any) -> None:
    harness = SourceHarness(broker)
    open_at_latest(harness, harness.source)
    broker.admin.create_partitions([NewPartitions(harness.source, 4)])[harness.source].result(30)
    wait_until(lambda: len(broker.admin.list_topics(harness.source, timeout=10).topics[harness.source].partitions) == 4)
    producer = Producer({"bootstrap.servers": bootstrap_of(broker.broker)})
    producer.produce(harness.source, b"new", partition=3)
    assert producer.flush(30) == 0
    open_at_latest(harness, harness.source)
    with harness.member() as member:
        assert fetch(member, 1)[0].origin == "3/0"


@pytest.mark.long
@pytest.mark.parametrize("broker", ["kafka"], indirect=True)
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_running_kafka_group_can_start_at_the_end_of_another_topic(
    broker: Any, database: Engine, protocol: str
) -> None:
    broker.broker += f"?group.protocol={protocol}"
    old, new = ConsumerHarness(broker, database), SourceHarness(broker)
    old.send(old.message())
    new.send(new.message())
    with old.recording_consumer(new.consumer).start() as running:
        running.wait_until(lambda: running.stats.applied == 1, WAIT)
        with closing(make_source(broker.broker, new.consumer, [new.source], {})) as first:
            assert isinstance(first, HistorySource)
            first.start_at_latest([new.source])
            first.open()
            (later,) = new.send(new.message())
            # A client that is closed while it joins may not leave the group, and then keeps its partitions for 45 s.
            assert fetch(first, 1)[0].headers["id"] == later
    with new.member() as member:
        assert fetch(member, 1)[0].headers["id"] == later


@pytest.mark.parametrize("broker", ["database", "nats", "kafka"], indirect=True)
def test_a_new_consumer_reports_that_earlier_messages_were_deleted(
    broker: Any, caplog: pytest.LogCaptureFixture
) -> None:
    harness = SourceHarness(broker)
    harness.send(*[harness.message(n) for n in range(3)])
    with harness.member() as member:
        member.acknowledge(fetch(member, 3))
    if broker.capabilities.scheme == "kafka":
        for deleted in broker.admin.delete_records([TopicPartition(harness.source, n, -1) for n in range(3)]).values():
            deleted.result(30)
    elif broker.capabilities.scheme == "nats":
        broker.streams.api(f"STREAM.PURGE.{harness.source}")
    else:
        assert sum(maintenance.prune(broker.broker, 0, 100)) == 3
    with harness.member():
        assert "runbook new-consumer" not in caplog.text
    with harness.member(unique("late")):
        assert "has already deleted 3 earlier messages" in caplog.text


@pytest.mark.parametrize("broker", ["rabbitmq"], indirect=True)
def test_an_existing_queue_refuses_to_start_at_the_latest_event(broker: Any, database: Engine) -> None:
    with pytest.raises(InvalidConsumerError, match="reads the existing queue"):
        consume(ConsumerHarness(broker, database), "mail", 0)


def test_an_unknown_start_is_refused() -> None:
    with pytest.raises(InvalidConsumerError, match="'earliest' or 'latest'"):
        Consumer("mail", database="sqlite://", broker="database", sources=["orders"], start_at="new")  # type: ignore[arg-type]
