"""The test harness for Debezium: an outbox, its Kafka topic, and the CLI commands that manage them."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from typing import Any

from confluent_kafka import Consumer, KafkaError, Message, TopicPartition
from sqlalchemy import Engine

from pillarbox import Event, Outbox
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.dialects import is_mariadb
from pillarbox.db.migrations.install import install
from pillarbox.ops.debezium.connect import ConnectClient, Connector
from pillarbox.ops.debezium.manager import ConnectorManager
from services.access import bootstrap_of
from services.own_connect import delete_topics_of
from tests.support.cli.processes import Finished, Inline


@dataclass(frozen=True)
class DebeziumHarness:
    inline: Inline
    connect: str
    url: str
    kafka: str
    topic: str
    prefix: str
    engine: Engine
    connector: Connector

    def run(self, *arguments: str) -> Finished:
        environment = {
            "PILLARBOX_DATABASE": self.url,
            "PILLARBOX_BROKER": self.kafka,
            "PILLARBOX_TABLE_PREFIX": self.prefix,
        }
        return self.inline.run(*arguments, env=environment)

    def debezium(self, *arguments: str, code: int = 0) -> Finished:
        result = self.run("debezium", *arguments, "--connect", self.connect, "--json")
        assert result.code == code, result
        return result

    def register(self, *options: str, code: int = 0, lock: bool = False) -> Finished:
        """Register the connector. The lock is global, so ``lock=True`` and MariaDB need a dedicated server."""
        with self.engine.connect() as connection:
            if not lock and not is_mariadb(connection):
                options += ("--set", "snapshot.locking.mode=none")

        return self.debezium("register", "--expose-password", "--set", "heartbeat.interval.ms=500", *options, code=code)

    def problems(self) -> dict[str, str]:
        """Return the suggested fix for each problem, keyed by its cause.

        "far-behind" is left out because it depends on what other tests write to the server.
        """
        problems = self.run("debezium", "check", "--connect", self.connect, "--json").json["problems"]
        return {problem["cause"]: problem["fix"] for problem in problems if problem["cause"] != "far-behind"}

    def add(self, count: int = 1, text: str = "") -> list[str]:
        """Add events with the same key through a new Outbox, and return their IDs."""
        events = [Event({"text": text}, type="t", key="k") for _ in range(count)]
        outbox = Outbox(table_prefix=self.prefix, max_payload_bytes=2**23)
        with self.engine.begin() as connection:
            return [str(event.id) for event in outbox.add_all(connection, events, self.topic)]

    def sql(self, statement: str) -> list[Any]:
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            result = connection.exec_driver_sql(statement)
            return list(result.scalars()) if result.returns_rows else []

    def sent(self) -> list[str]:
        """Return the event IDs in the topic in order, without the duplicates that Debezium may produce."""
        return [*dict.fromkeys(map(event_id_of, records(self.kafka, self.topic)))]


OpenHarness = Callable[..., AbstractContextManager[DebeziumHarness]]


@contextmanager
def open_debezium_harness(
    inline: Inline, connect: str, url: str, kafka: str, topic: str, prefix: str
) -> Iterator[DebeziumHarness]:
    engine = create_own_engine(url, table_prefix=prefix)
    install(engine, ["outbox"])
    with connector_manager(engine, connect, kafka) as manager:
        yield DebeziumHarness(inline, connect, url, kafka, topic, prefix, engine, manager.connector)


@contextmanager
def connector_manager(engine: Engine, connect: str, kafka: str) -> Iterator[ConnectorManager]:
    """Yield the manager of an unregistered connector, and delete the connector and its topics afterwards."""
    manager = ConnectorManager(engine, ConnectClient(connect))
    try:
        yield manager
    finally:
        if manager.connector.settings() is not None:
            manager.connector.delete()
        delete_topics_of(manager.name, kafka)
        engine.dispose()


def records(kafka: str, topic: str) -> list[Message]:
    """Return all current records of a topic with three partitions."""
    settings = {
        "group.id": "nobody",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "fetch.wait.max.ms": 10,
    }
    messages, unread = [], {0, 1, 2}
    with closing(Consumer({"bootstrap.servers": bootstrap_of(kafka), **settings})) as consumer:
        consumer.assign([TopicPartition(topic, number, 0) for number in unread])
        while unread:
            record = consumer.poll(60)
            assert record is not None
            if record.error() is None:
                messages.append(record)
            else:
                assert record.error().code() == KafkaError._PARTITION_EOF
                unread.discard(record.partition())
    return messages


def event_id_of(record: Message) -> str:
    return str(dict(record.headers())["id"].decode())
