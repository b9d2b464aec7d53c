"""An outbox, its topic, and the commands on them."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from typing import Any

from confluent_kafka import Consumer, KafkaError, Message, TopicPartition
from sqlalchemy import Engine

from pillarbox import Event, Outbox
from pillarbox.cdc.debezium.connect import ConnectClient, Connector
from pillarbox.cdc.debezium.manager import ConnectorManager
from pillarbox.db.engines import relay_engine
from pillarbox.db.migrations.install import install
from tests.acceptance.processes import Finished, Inline
from tests.kafka_connect import delete_topics_of
from tests.servers import bootstrap_of


@dataclass(frozen=True)
class Shop:
    inline: Inline
    connect: str
    url: str
    kafka: str
    topic: str
    prefix: str
    engine: Engine
    connector: Connector

    def run(self, *words: str) -> Finished:
        where = {"PILLARBOX_DATABASE": self.url, "PILLARBOX_BROKER": self.kafka, "PILLARBOX_TABLE_PREFIX": self.prefix}
        return self.inline.run(*words, env=where)

    def cdc(self, *words: str, code: int = 0) -> Finished:
        done = self.run("cdc", *words, "--connect", self.connect, "--json")
        assert done.code == code, done
        return done

    def register(self, *more: str, code: int = 0, lock: bool = False) -> Finished:
        """The lock is for a server of the test's own."""
        more += () if lock else ("--set", "snapshot.locking.mode=none")
        return self.cdc("register", "--set", "heartbeat.interval.ms=500", *more, code=code)

    def problems(self) -> dict[str, str]:
        """Fixes by cause; how far behind it is depends on what others write to the server."""
        found = self.run("cdc", "check", "--connect", self.connect, "--json").json["problems"]
        return {one["cause"]: one["fix"] for one in found if one["cause"] != "far-behind"}

    def add(self, count: int = 1, text: str = "") -> list[str]:
        """Events of one key, by an application that has just started."""
        events = [Event({"text": text}, type="t", key="k") for _ in range(count)]
        outbox = Outbox(table_prefix=self.prefix, max_payload_bytes=2**23)
        with self.engine.begin() as connection:
            return [str(one.id) for one in outbox.add_all(connection, events, self.topic)]

    def sql(self, statement: str) -> list[Any]:
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            result = connection.exec_driver_sql(statement)
            return list(result.scalars()) if result.returns_rows else []

    def sent(self) -> list[str]:
        """Event IDs in the order of their first records. Debezium delivers at least once, so it may repeat some."""
        return [*dict.fromkeys(map(event_id_of, records(self.kafka, self.topic)))]


OpenShop = Callable[..., AbstractContextManager[Shop]]


@contextmanager
def open_shop(inline: Inline, connect: str, url: str, kafka: str, topic: str, prefix: str) -> Iterator[Shop]:
    engine = relay_engine(url, table_prefix=prefix)
    install(engine, ["outbox"])
    with captured(engine, connect, kafka) as capture:
        yield Shop(inline, connect, url, kafka, topic, prefix, engine, capture.connector)


@contextmanager
def captured(engine: Engine, connect: str, kafka: str) -> Iterator[ConnectorManager]:
    """Not registered yet; nothing of it is left on Kafka afterwards."""
    capture = ConnectorManager(engine, ConnectClient(connect))
    try:
        yield capture
    finally:
        if capture.connector.settings() is not None:
            capture.connector.delete()
        delete_topics_of(capture.name, kafka)
        engine.dispose()


def records(kafka: str, topic: str) -> list[Message]:
    """All that a topic of three partitions has now."""
    settings = {
        "group.id": "nobody",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "fetch.wait.max.ms": 10,
    }
    found, unread = [], {0, 1, 2}
    with closing(Consumer({"bootstrap.servers": bootstrap_of(kafka), **settings})) as consumer:
        consumer.assign([TopicPartition(topic, number, 0) for number in unread])
        while unread:
            record = consumer.poll(60)
            assert record is not None
            if record.error() is None:
                found.append(record)
            else:
                assert record.error().code() == KafkaError._PARTITION_EOF
                unread.discard(record.partition())
    return found


def event_id_of(record: Message) -> str:
    return str(dict(record.headers())["id"].decode())
