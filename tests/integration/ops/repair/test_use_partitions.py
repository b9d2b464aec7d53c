"""`use-partitions` moves keys only after it has seen no unread event while the relays were paused.

Kafka's answers are scripted, because real groups cannot be held at a chosen lag. `test_growing_topic.py` has real ones.
"""

from collections.abc import Callable, Iterator

import pytest
from sqlalchemy import Engine

from pillarbox import install
from pillarbox.brokers.kafka import subscriptions
from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.brokers.subscriptions import Subscription, SubscriptionReport
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.relay.sql import broker_registry, leases
from pillarbox.core.relay.sql.topic_partitions import read_counts, record_counts
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import BrokerMismatchError, UnsafeRepairError
from pillarbox.ops.repair.use_partitions import use_partitions
from pillarbox.support.config import Config
from tests.support.deadlines import FOREVER

BEFORE = {"orders": (2, 6), "invoices": (3, 4)}
AFTER = {"orders": (6, 6), "invoices": (3, 4)}

Answer = SubscriptionReport | Callable[[], SubscriptionReport]


def behind(*ages: float | None, name: str = "search", members: int = 1) -> SubscriptionReport:
    groups = [Subscription(f"{name}{number}", "orders", members, 5, age) for number, age in enumerate(ages)]
    return SubscriptionReport([Subscription("done", "orders", 1, 0), *groups])


class GrownTopic:
    """The keys of `orders` use two of its six partitions. `pauses` says if the relays were paused at each answer."""

    def __init__(self, engine: Engine, broker: str) -> None:
        self.engine, self.broker = engine, broker
        self.pauses: list[bool] = []
        self.asked_for: list[tuple[str, str]] = []
        self._answers: Iterator[Answer] = iter(())

        install(engine)
        self.run(record_counts, {"orders": (2, False), "invoices": (3, False)})
        self.run(record_counts, {"orders": (6, False), "invoices": (4, False)})

    def run(self, function: Callable, *arguments: object, **options: object):
        with self.engine.begin() as connection:
            return function(connection, *arguments, **options)

    def query(self, sql: str) -> list:
        return self.run(lambda connection: connection.exec_driver_sql(sql).all())

    def count_leases(self) -> int:
        return len(self.query("SELECT 1 FROM pillarbox_partition WHERE owner <> '' AND leased_until > datetime()"))

    def answer(self, _url: str, _topics: object, known: list, **_options: object) -> SubscriptionReport:
        self.asked_for = known
        self.pauses.append(self.count_leases() == len(self.query("SELECT 1 FROM pillarbox_partition")))
        answer = next(self._answers)
        return answer() if callable(answer) else answer

    def use_partitions(self, *answers: Answer, timeout: float = FOREVER, force: bool = False) -> int:
        self._answers = iter(answers)
        config = Config(database=self.engine, broker=self.broker)
        return use_partitions(config, "orders", timeout=timeout, force=force, by="ann", reason="load")


@pytest.fixture
def topic(sqlite_url: str, kafka_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[GrownTopic]:
    topic = GrownTopic(create_own_engine(sqlite_url), kafka_url)
    monkeypatch.setattr(subscriptions, "read_subscriptions", topic.answer)
    monkeypatch.setattr(KafkaPublisher, "count_partitions", lambda _publisher, _topic: 6)
    monkeypatch.setattr("pillarbox.ops.repair.use_partitions._POLL_SECONDS", 0)
    monkeypatch.setattr("pillarbox.ops.repair.use_partitions._PAUSE_SECONDS", 3_600)
    yield topic
    topic.engine.dispose()


@pytest.mark.parametrize(
    ("answers", "pauses"),
    [
        ([behind(), behind()], [False, True]),
        ([behind(), behind(1), behind()], [False, True, True]),
        ([behind(9, 11), behind(None), behind(9, 9), behind()], [False, False, False, True]),
        ([behind(1), behind(11), behind(), behind()], [False, True, False, True]),
        ([behind(99, name="temporary:", members=0)] * 2, [False, True]),
    ],
    ids=["idle", "late event", "far behind", "falls behind", "stopped temporary group"],
)
def test_the_relays_pause_only_for_a_small_lag_and_before_the_last_look(
    topic: GrownTopic, answers: list[Answer], pauses: list[bool]
) -> None:
    assert topic.use_partitions(*answers) == 6
    assert (topic.pauses, topic.run(read_counts), topic.count_leases()) == (pauses, AFTER, 0)


@pytest.mark.parametrize(
    "answer",
    [behind(1), behind(1, members=0), behind(1, name="temporary:"), SubscriptionReport(problem="not allowed")],
    ids=["running group", "stopped group", "running temporary group", "unknown groups"],
)
def test_a_refusal_moves_no_key_and_lets_the_relays_resume(topic: GrownTopic, answer: Answer) -> None:
    with pytest.raises(UnsafeRepairError):
        topic.use_partitions(behind(), answer, timeout=0)
    assert (topic.run(read_counts), topic.count_leases()) == (BEFORE, 0)


def test_no_key_moves_if_a_relay_has_taken_back_one_partition(topic: GrownTopic) -> None:
    def take_back() -> SubscriptionReport:
        topic.query("UPDATE pillarbox_partition SET owner = 'relay' WHERE partition_no = 1 RETURNING 1")
        return behind()

    with pytest.raises(UnsafeRepairError, match="resumed too early"):
        topic.use_partitions(behind(), take_back)
    assert (topic.run(read_counts), topic.count_leases()) == (BEFORE, 1)


def test_kafka_is_asked_about_each_consumer_of_the_topic_even_if_it_has_no_offset_yet(topic: GrownTopic) -> None:
    for name, sources in (("search", ["invoices", "orders"]), ("billing", ["invoices"])):
        topic.run(heartbeats.write, name, "host", heartbeats.Report(sources=sources))

    topic.use_partitions(behind(), behind())
    assert topic.asked_for == [("search", "orders")]


def test_the_groups_of_another_cluster_prove_nothing(topic: GrownTopic) -> None:
    other = BrokerIdentity("kafka", ("production:9092",), cluster_id="another")
    topic.run(broker_registry.switch_broker, other, by="ann", reason="test")
    with pytest.raises(BrokerMismatchError):
        topic.use_partitions(behind(), behind())


def test_leases_end_only_if_keys_move_and_a_second_call_does_nothing(topic: GrownTopic) -> None:
    topic.run(leases.take_all, "relay", 3_600)
    topic.run(record_counts, {"orders": (6, False), "new": (5, False)})
    assert topic.count_leases()

    topic.run(record_counts, {"invoices": (4, True), "new": (5, False)})
    assert not topic.count_leases()

    assert (topic.use_partitions(force=True), topic.use_partitions()) == (6, 6)
    entries = topic.query("SELECT subject, affected, detail FROM pillarbox_audit WHERE action = 'use-partitions'")
    assert entries == [("orders", 6, "forced")]
