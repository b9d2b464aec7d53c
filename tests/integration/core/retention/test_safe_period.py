"""An inbox record is kept until every process, queue and broker shows that its event cannot be delivered again."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from itertools import starmap
from typing import Any

import pytest
from confluent_kafka import Producer
from sqlalchemy import Engine, insert, make_url, select, update
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, install
from pillarbox.brokers.rabbitmq.names import queue_of
from pillarbox.brokers.registry import BrokerAdapter
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.brokers.subscriptions import Subscription, SubscriptionReport
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.threads.pruning import prune_if_due
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.retention.inbox_pruner import DAY
from pillarbox.core.retention.redelivery import Receiver, SafePeriod, UncheckedBroker, find_safe_period, read_receivers
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.schema import inbox_consumer, inbox_event
from pillarbox.errors import BrokerUnavailableError, ConfigError
from pillarbox.support.config.models import RetentionConfig
from pillarbox_lab.conformance.consumer_harness import make_message
from pillarbox_lab.proxy import FaultProxy
from services.access import bootstrap_of
from services.waiting import wait_until
from tests.support.brokers.any_broker import open_broker
from tests.support.deadlines import FOREVER
from tests.support.docs.broker_tools import open_channel
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.redis_server import Streams

REQUEUE_DAYS = 21


@pytest.fixture
def engine(sqlite_url: str) -> Iterator[Engine]:
    engine = create_own_engine(sqlite_url)
    install(engine, ["inbox"])
    yield engine
    engine.dispose()


def days_ago(days: float) -> datetime:
    return datetime.now(UTC) - timedelta(days=days)


def find_period(engine: Engine, receivers: list[Receiver], *brokers: ResolvedBroker) -> Any:
    by_scheme = {broker.scheme: [other for other in brokers if other.scheme == broker.scheme] for broker in brokers}
    return find_safe_period(Transactions(engine), receivers, by_scheme, keep=30 * DAY, outbox_keep=7 * DAY)


# Heartbeats


@pytest.mark.parametrize(
    ("state", "silent_seconds", "keeps_up"),
    [
        ({}, 0, True),
        ({"paused": True}, 0, False),
        ({"problem": "the database is unavailable"}, 0, False),
        ({"stopped": True}, 0, None),
        ({}, 16, None),
        ({"buffered": 2, "lag": 0.4, "ready_seconds": 60}, 0, True),
        ({"buffered": 2, "lag": 25, "ready_seconds": 60}, 0, False),
        ({"buffered": 2, "lag": 0.4, "ready_seconds": 1}, 0, False),
    ],
    ids=["idle", "paused", "problem", "stopped", "frozen", "busy", "stuck", "just-resumed"],
)
def test_a_process_keeps_up_only_while_it_is_ready_and_has_no_old_message(
    engine: Engine, state: dict[str, Any], silent_seconds: int, keeps_up: bool | None
) -> None:
    with engine.begin() as connection:
        heartbeats.write(connection, "stock", "host-1", heartbeats.Report("amqp", ["orders"], **state))
        connection.execute(update(inbox_consumer).values(seen_at=days_ago(silent_seconds / DAY)))
        (receiver,) = read_receivers(connection, "stock")

    assert receiver.keeps_up is keeps_up


def test_a_busy_consumer_reports_how_long_it_has_been_ready_until_it_loses_its_broker(
    request: pytest.FixtureRequest, postgres_url: str, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.05)
    may_finish = threading.Event()
    engine = create_own_engine(postgres_url)  # On SQLite, the handler's transaction would block the heartbeats.
    request.addfinalizer(engine.dispose)
    install(engine, ["inbox"])

    def read_report() -> heartbeats.Report:
        (beat,) = wait_until(lambda: Transactions(engine).read(heartbeats.read))
        return beat.report

    with open_broker(request, "redis") as redis, FaultProxy("127.0.0.1", make_url(redis_url).port) as proxy:
        stream = redis.new_source()
        redis.send([make_message(stream)])
        consumer = Consumer("stock", database=postgres_url, broker=proxy.through(redis_url), sources=[stream])

        @consumer.on("thing.happened")
        def handle(event: Received, session: Session) -> None:
            may_finish.wait(FOREVER)

        with consumer.start(), ExitStack() as cleanup:
            cleanup.callback(may_finish.set)
            cleanup.callback(proxy.heal)
            wait_until(lambda: read_report().buffered and read_report().ready_seconds > 0.2)

            proxy.refuse()
            wait_until(lambda: read_report().problem and read_report().ready_seconds == 0)


def test_a_busy_rabbitmq_consumer_prunes_without_the_management_api_once_it_keeps_up(
    request: pytest.FixtureRequest, engine: Engine, rabbitmq_url: str
) -> None:
    """The test writes the heartbeats, because a real process must be ready for 20 seconds first."""
    url = rabbitmq_url.partition("?")[0] + "?management=http://127.0.0.1:1"
    with engine.begin() as connection:
        connection.execute(insert(inbox_event).values(consumer="stock", event_id="old", applied_at=days_ago(100)))

    def prune_with_lag(lag: float) -> list[str]:
        report = heartbeats.Report("amqp", [queue], buffered=2, lag=lag, ready_seconds=60)
        with engine.begin() as connection:
            heartbeats.write(connection, "stock", "host-1", report)

        consumer = Consumer("stock", database=engine, broker=url, sources=[queue])
        prune_if_due(runtime_of(consumer), RetentionConfig(), threading.Event())
        with engine.connect() as connection:
            return list(connection.scalars(select(inbox_event.c.event_id)))

    with open_broker(request, "rabbitmq") as rabbitmq, open_channel(url) as channel:
        queue = rabbitmq.new_source()
        channel.basic_consume(queue_of("stock", queue), lambda *_: None)

        assert prune_with_lag(25) == ["old"]
        assert prune_with_lag(0.4) == []


# Brokers with queues


def queue_broker(*subscriptions: Subscription, problem: str = "") -> ResolvedBroker:
    """Return a broker with a custom adapter, so that a test can combine the answers of several servers."""
    report = SubscriptionReport(subscriptions, problem=problem)
    return ResolvedBroker("queues", BrokerAdapter(subscriptions=lambda *_, timeout: report), "queues://host")


def process(consumer: str = "stock", source: str = "orders", **state: Any) -> Receiver:
    return Receiver(consumer, "queues", [source], **state)


EMPTY = Subscription("stock", "orders", members=1, waiting=0)
WAITING = Subscription("stock", "orders", members=1, waiting=5)
OF_MAIL = Subscription("mail", "orders", members=1, waiting=0)
OF_REFUNDS = Subscription("stock", "refunds", members=1, waiting=0)
PARTIAL = "fetched messages are not counted"

UNKNOWN_AGES = {
    "no-process-runs": ([process()], [queue_broker(EMPTY, problem=PARTIAL)]),
    "one-process-is-stuck": (
        [process(keeps_up=True), process(keeps_up=False), process(keeps_up=True)],
        [queue_broker(EMPTY, problem=PARTIAL)],
    ),
    "one-subscription-has-members": (
        [process()],
        [queue_broker(Subscription("stock", "orders", members=0, waiting=0), EMPTY, problem=PARTIAL)],
    ),
    "only-a-later-queue-has-messages": (
        [process("mail"), Receiver("stock", "queues", ["invoices", "orders"])],
        [queue_broker(OF_MAIL, Subscription("stock", "invoices", members=1, waiting=0), WAITING)],
    ),
    "only-another-consumer-keeps-up": (
        [process(), process("mail", keeps_up=True)],
        [queue_broker(EMPTY, OF_MAIL, problem=PARTIAL)],
    ),
    "messages-wait-although-it-keeps-up": ([process(keeps_up=True)], [queue_broker(WAITING, problem=PARTIAL)]),
    "only-other-queues-are-listed": ([process()], [queue_broker(OF_MAIL, OF_REFUNDS)]),
    "only-another-consumer-knows-an-age": (
        [process(), process("mail", received_ages={"orders": 1})],
        [queue_broker(WAITING, OF_MAIL)],
    ),
    "only-another-queue-has-an-age": (
        [Receiver("stock", "queues", ["refunds", "orders"], received_ages={"refunds": 1})],
        [queue_broker(WAITING, OF_REFUNDS)],
    ),
    "one-broker-has-messages": ([process()], [queue_broker(EMPTY), queue_broker(WAITING), queue_broker(EMPTY)]),
    "one-broker-refuses-and-the-next-lacks-the-queue": (
        [process()],
        [queue_broker(EMPTY), queue_broker(problem="denied"), queue_broker()],
    ),
    "one-broker-refuses": ([process()], [queue_broker(EMPTY), queue_broker(problem="denied"), queue_broker(EMPTY)]),
}


@pytest.mark.parametrize("case", UNKNOWN_AGES)
def test_a_queue_that_may_have_old_messages_prevents_pruning(engine: Engine, case: str) -> None:
    receivers, brokers = UNKNOWN_AGES[case]
    with pytest.raises(BrokerUnavailableError, match="'orders' of 'stock' may have messages of an unknown age"):
        find_period(engine, receivers, *brokers)


def test_the_oldest_message_that_any_process_has_received_extends_the_period(engine: Engine) -> None:
    receivers = [process(received_ages={"orders": days * DAY}) for days in (40, 70, 50)]
    period = find_period(engine, receivers, queue_broker(WAITING, problem=PARTIAL), queue_broker())
    assert round(period.keep / DAY) == 70 + REQUEUE_DAYS


def test_an_adapter_that_reports_neither_ages_nor_queues_prevents_pruning(engine: Engine) -> None:
    with pytest.raises(ConfigError, match="cannot tell how old"):
        find_period(engine, [process()], ResolvedBroker("queues", BrokerAdapter(), "queues://host"))


@pytest.mark.parametrize(
    ("old_days", "new_days", "result"), [(31, 0, SafePeriod), (29, 0, UncheckedBroker), (40, 31, UncheckedBroker)]
)
def test_a_previous_broker_is_ignored_only_after_a_whole_period_on_the_new_one(
    engine: Engine, old_days: int, new_days: int, result: type
) -> None:
    previous = Receiver("stock", "kafka", ["orders"], silent_seconds=old_days * DAY)
    receivers = [process(silent_seconds=new_days * DAY), previous]
    assert isinstance(find_period(engine, receivers, queue_broker(EMPTY)), result)


def test_a_previous_broker_is_not_ignored_because_another_consumer_runs(engine: Engine) -> None:
    previous = Receiver("mail", "kafka", ["orders"], silent_seconds=40 * DAY)
    assert find_period(engine, [process(), previous], queue_broker(EMPTY)) == UncheckedBroker(previous)


def test_the_oldest_message_of_any_broker_extends_the_period(engine: Engine) -> None:
    def broker_with_topics(scheme: str, days: int) -> ResolvedBroker:
        adapter = BrokerAdapter(oldest_message_age=lambda *_, timeout: days * DAY)
        return ResolvedBroker(scheme, adapter, f"{scheme}://host")

    ages = [("first", 40), ("second", 50), ("second", 70), ("second", 60), ("third", 45)]
    receivers = [Receiver("stock", scheme, ["orders"]) for scheme, _ in ages]

    period = find_period(engine, receivers, *starmap(broker_with_topics, ages))

    assert round(period.keep / DAY) == 70 + REQUEUE_DAYS


def test_a_database_clock_that_is_behind_does_not_shorten_the_period(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.db.clock.read", lambda connection: days_ago(10))
    assert find_period(engine, []).keep == 30 * DAY


# Brokers with topics


def test_the_oldest_stream_of_any_process_extends_the_period(engine: Engine, redis_url: str) -> None:
    with closing(Streams(redis_url)) as streams:
        first, second, third = sorted(streams.new_name() for _ in range(3))
        for stream, days in {first: 40, second: 70, third: 50}.items():
            streams.client.xadd(stream, {"body": ""}, id=f"{days_ago(days).timestamp() * 1_000:.0f}-0")
        readers = [Receiver("stock", "redis", sources) for sources in ([first], [first, second, third], [third])]

        period = find_period(engine, [process(), *readers], queue_broker(EMPTY), ResolvedBroker.of(redis_url))

    assert (round(period.keep / DAY), period.source) == (70 + REQUEUE_DAYS, second)


def test_one_old_partition_of_one_topic_extends_the_period(
    engine: Engine, kafka_url: str, make_topic: MakeTopic
) -> None:
    empty, topic = sorted([make_topic(2), make_topic(2)])
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    for partition, days in [(0, 0), (1, 12), (1, 0)]:  # The last message keeps Kafka from deleting the segment.
        producer.produce(topic, b"", partition=partition, timestamp=int(days_ago(days).timestamp() * 1_000))
    assert producer.flush(30) == 0

    period = find_period(engine, [Receiver("stock", "kafka", [empty, topic])], ResolvedBroker.of(kafka_url))

    assert period.source == topic
    assert period.keep >= (12 + REQUEUE_DAYS) * DAY
