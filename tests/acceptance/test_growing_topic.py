"""A key keeps its order when its Kafka topic gets more partitions."""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic, OffsetSpec
from sqlalchemy import create_engine

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
from pillarbox.brokers.kafka import topics
from pillarbox.ops.repair import use_partitions
from services.access import unique
from services.waiting import wait_until
from tests.support.cli.processes import Finished, Inline

KEYS = [f"product-{number}" for number in range(40)]


class Catalog:
    """An outbox whose topic starts with two partitions, and a consumer that lists the versions of each key."""

    def __init__(self, database: str, broker: str, topic: str, admin: AdminClient, inline: Inline) -> None:
        self.database, self.broker, self.topic = database, broker, topic
        self._admin, self._inline = admin, inline
        self.engine = create_engine(database)
        install(self.engine)
        self.versions = 0
        self.handled: dict[str, list[int]] = defaultdict(list)
        self.group = unique("search")

    def change_all(self) -> None:
        with self.engine.begin() as connection:
            for key in KEYS:
                Outbox().add(connection, Event({"version": self.versions}, type="changed", key=key), self.topic)
        self.versions += 1

    def publish_change(self) -> None:
        self.change_all()
        relay_for(self.database, self.broker).run(until_empty=True)

    def is_published(self) -> bool:
        with self.engine.connect() as connection:
            return not connection.exec_driver_sql("SELECT 1 FROM pillarbox_ready").first()

    def create_consumer(self) -> Consumer:
        consumer = Consumer(
            self.group,
            database=self.database,
            broker=f"{self.broker}?topic.metadata.refresh.interval.ms=500",
            sources=[self.topic],
            start_at="earliest",
        )

        @consumer.on("changed")
        def copy(event: Received) -> None:
            self.handled[str(event.key)].append(event.payload["version"])

        return consumer

    def wait_for_order(self) -> None:
        wait_until(lambda: sum(map(len, self.handled.values())) >= self.versions * len(KEYS), 90)
        assert self.handled == {key: list(range(self.versions)) for key in KEYS}

    def grow(self, count: int) -> None:
        self._admin.create_partitions([NewPartitions(self.topic, count)])[self.topic].result(60)
        self._wait_for_partitions(count)

    def recreate(self, count: int) -> None:
        self._admin.delete_topics([self.topic], operation_timeout=30)[self.topic].result(60)
        new = NewTopic(self.topic, count, 3, config={"min.insync.replicas": "2"})
        self._admin.create_topics([new], operation_timeout=30)[self.topic].result(60)
        self._wait_for_partitions(count)

    def _wait_for_partitions(self, count: int) -> None:
        def has_all_offsets() -> bool:  # Only a leader that knows the partition answers.
            if len(self._admin.list_topics(self.topic, timeout=30).topics[self.topic].partitions) != count:
                return False
            request = {TopicPartition(self.topic, number): OffsetSpec.latest() for number in range(count)}
            futures = self._admin.list_offsets(request, request_timeout=5).values()
            return not any(future.exception() for future in futures)

        wait_until(has_all_offsets, interval=0.1)

    def list_latest_partitions(self) -> set[int]:
        sql = f"SELECT broker_partition FROM pillarbox_receipt ORDER BY id DESC LIMIT {len(KEYS)}"
        with self.engine.connect() as connection:
            return set(connection.exec_driver_sql(sql).scalars())

    def run(self, *arguments: str) -> Finished:
        return self._inline.run(*arguments, env={"PILLARBOX_DATABASE": self.database, "PILLARBOX_BROKER": self.broker})

    def use_partitions(self, *options: str) -> Finished:
        return self.run("use-partitions", "--reason", "load", self.topic, *options)

    def list_advice(self) -> list[str]:
        findings = self.run("status", "--json").json["findings"]
        return [finding["commands"][0] for finding in findings if finding["cause"] == "unused-partitions"]


@pytest.fixture
def catalog(
    postgres_url: str, kafka_url: str, kafka_admin: AdminClient, make_topic: Callable[..., str], inline: Inline
) -> Iterator[Catalog]:
    catalog = Catalog(postgres_url, kafka_url, make_topic(2), kafka_admin, inline)
    yield catalog
    catalog.engine.dispose()


def test_keys_stay_in_their_partitions_until_the_old_events_are_read(catalog: Catalog) -> None:
    catalog.publish_change()
    with catalog.create_consumer().start(60):
        catalog.wait_for_order()
    catalog.publish_change()

    catalog.grow(6)
    catalog.publish_change()
    assert catalog.list_latest_partitions() == {0, 1}
    (command,) = catalog.list_advice()
    assert command.startswith(f"pillarbox use-partitions --broker URL --reason TEXT {catalog.topic}")

    catalog.use_partitions("--timeout", "0.1").assert_stderr(f"{catalog.group} (80)")
    catalog.publish_change()
    assert catalog.list_latest_partitions() == {0, 1}

    with relay_for(catalog.database, catalog.broker).running():  # This relay has the old count in its cache.
        catalog.change_all()
        wait_until(catalog.is_published)
        assert catalog.use_partitions("--force").code == 0
        catalog.change_all()
        wait_until(catalog.is_published)

    assert catalog.list_latest_partitions() == set(range(6))
    assert not catalog.list_advice()


def test_a_topic_grows_under_load_with_two_relays(catalog: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "CACHE_SECONDS", 1.0)
    is_done = threading.Event()

    def write() -> None:
        while not is_done.wait(0.2):
            catalog.change_all()

    with ExitStack() as stack:
        for _ in range(2):
            relay = relay_for(catalog.database, catalog.broker)
            thread = threading.Thread(target=relay.run)
            thread.start()
            stack.callback(thread.join)
            stack.callback(relay.stop)
        stack.enter_context(catalog.create_consumer().start(60))
        writer = threading.Thread(target=write)
        writer.start()
        stack.callback(writer.join)
        stack.callback(is_done.set)

        wait_until(lambda: len(catalog.handled) == len(KEYS))
        catalog.grow(6)
        result = catalog.use_partitions()
        assert result.code == 0, result.err
        wait_until(lambda: catalog.list_latest_partitions() == set(range(6)), interval=0.1)

        is_done.set()
        writer.join()
        catalog.wait_for_order()


@pytest.mark.parametrize("count", [1, 4])
def test_a_recreated_topic_uses_all_its_partitions(catalog: Catalog, count: int) -> None:
    catalog.publish_change()
    catalog.recreate(count)
    catalog.publish_change()
    assert catalog.list_latest_partitions() == set(range(count))


def test_a_topic_counts_as_recreated_only_if_all_its_old_partitions_are_known_to_be_empty(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(*_arguments: object, **_options: object) -> None:
        raise TimeoutError

    with catalog.engine.begin() as connection:
        Outbox().add(connection, Event({}, type="changed", key="leaves a partition empty"), catalog.topic)
    relay_for(catalog.database, catalog.broker).run(until_empty=True)
    catalog.grow(6)
    catalog.publish_change()
    assert catalog.list_latest_partitions() == {0, 1}

    monkeypatch.setattr(AdminClient, "list_offsets", time_out)
    catalog.publish_change()
    assert catalog.list_latest_partitions() == {0, 1}


def test_the_command_refuses_an_unknown_topic(catalog: Catalog) -> None:
    catalog.use_partitions().assert_stderr("No relay has published to a Kafka topic")


def test_no_key_moves_if_a_relay_has_resumed_after_the_groups_were_checked(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish_after_the_pause(*_arguments: object, **_options: object) -> None:
        catalog.publish_change()

    catalog.publish_change()
    catalog.grow(6)
    monkeypatch.setattr(use_partitions, "_pause_until_read", publish_after_the_pause)

    catalog.use_partitions().assert_stderr("The relays resumed too early")
    catalog.publish_change()
    assert catalog.list_latest_partitions() == {0, 1}
