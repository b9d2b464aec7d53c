"""A shop with a hand-written outbox, polling job and consumer, on MySQL and Kafka. None of them uses Pillarbox."""

import json
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition
from sqlalchemy import JSON, Column, Connection, Engine, Index, Integer, MetaData, String, Table, func, select, text
from sqlalchemy.dialects.mysql import BIGINT, DATETIME

from services.access import bootstrap_of
from services.waiting import wait_until
from tests.support.docs.bridge import create_old_row
from tests.support.docs.broker_tools import PARTITIONS

FAILING_KEY = "failing"
BUSY_KEYS = ("a", "订单", "d", FAILING_KEY)  # two in each partition
DEAD_KEY = "dead"

Release = Callable[[Connection, str, dict[str, int]], None]
"""The function with which one release of the application stores an event, given its key and payload."""

shop_tables = MetaData()
orders = Table("orders", shop_tables, Column("id", String(64), primary_key=True), Column("version", Integer))
outbox_event = Table(
    "outbox_event",
    shop_tables,
    Column("id", BIGINT, primary_key=True),
    Column("event_id", String(64), nullable=False, unique=True),
    Column("aggregate_type", String(64), nullable=False, default="order"),
    Column("aggregate_id", String(64), nullable=False),
    Column("event_type", String(64), nullable=False),
    Column("payload", JSON, nullable=False),
    Column("status", String(16), nullable=False),
    Column("retry_count", Integer, nullable=False, server_default="0"),
    Column("next_retry_at", DATETIME(fsp=3), nullable=False, default=func.now()),
    Column("locked_by", String(64)),
    Column("locked_until", DATETIME(fsp=3)),
    Column("created_at", DATETIME(fsp=3), nullable=False, default=func.now()),
    Column("sent_at", DATETIME(fsp=3)),
    Column("last_error", String(1000)),
    Index("due_rows", "status", "next_retry_at", "id"),
    Index("expired_claims", "status", "locked_until", "id"),
)
stock_tables = MetaData()
consumed_event = Table(
    "consumed_event",
    stock_tables,
    Column("consumer_name", String(64), primary_key=True),
    Column("event_id", String(64), primary_key=True),
    Column("consumed_at", DATETIME(fsp=3), nullable=False, default=func.now()),
)
applied = Table(
    "applied",
    stock_tables,
    Column("id", Integer, primary_key=True),
    Column("order_id", String(64)),
    Column("version", Integer),
)
IN_AN_HOUR = text("NOW() + INTERVAL 1 HOUR")


@contextmanager
def repeating(action: Callable[[], object]) -> Iterator[None]:
    """Call the action up to 20 times a second, in a thread. Its exception is raised at the end of the block."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(0.05):
            action()

    with ThreadPoolExecutor(1) as pool:
        loop = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
            loop.result(60)


def insert_old_row(connection: Connection, key: str, payload: dict[str, int]) -> None:
    connection.execute(outbox_event.insert().values(create_old_row("order.changed", key, payload)))


class Shop:
    """The application. Each change increments an order's version, and stores an event with that version."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._releases: list[Release] = [insert_old_row]
        self._in_use: dict[int, Release] = {}  # by thread

        shop_tables.create_all(engine)
        with engine.begin() as connection:
            connection.execute(orders.insert(), [{"id": key, "version": 0} for key in (*BUSY_KEYS, DEAD_KEY)])

    def change_order(self, key: str, release: Release) -> None:
        with self.engine.begin() as connection:
            _change_order(connection, key, release)

    def serve_request(self) -> None:
        release = random.choice(self._releases)
        self._in_use[threading.get_ident()] = release
        self.change_order(random.choice(BUSY_KEYS), release)

    def deploy(self, release: Release) -> None:
        """Run the previous and the new release together, and then only the new one."""
        (previous,) = self._releases
        self._releases = [previous, release]
        self._overlap_requests(previous, release)
        self._overlap_requests(release, previous)
        self.wait_for_requests(100)

        self._releases = [release]
        self.wait_for_requests(10)
        wait_until(lambda: set(self._in_use.values()) == {release}, what="the previous release's last request")

    def _overlap_requests(self, first: Release, second: Release) -> None:
        """Commit a change of each order after another request has begun, and before that request locks the order."""
        for key in BUSY_KEYS:
            with self.engine.begin() as connection:
                connection.execute(orders.select())  # At REPEATABLE READ, this takes the snapshot.
                self.change_order(key, first)
                _change_order(connection, key, second)

    def read_versions(self) -> dict[str, int]:
        with self.engine.connect() as connection:
            return {row.id: row.version for row in connection.execute(orders.select())}

    def wait_for_requests(self, count: int) -> None:
        target = sum(self.read_versions().values()) + count
        wait_until(lambda: sum(self.read_versions().values()) >= target, what=f"{count} requests", interval=0.1)


def _change_order(connection: Connection, key: str, release: Release) -> None:
    connection.execute(orders.update().filter_by(id=key).values(version=orders.c.version + 1))
    version = connection.execute(select(orders.c.version).filter_by(id=key)).scalar_one()
    release(connection, key, {"version": version})


class PollingJob:
    """Claims the due rows, publishes them in an envelope and without headers, and marks them as sent."""

    def __init__(self, engine: Engine, broker: str, topic: str) -> None:
        self._engine = engine
        self._topic = topic
        options = {"partitioner": "murmur2_random", "enable.idempotence": True}
        self._producer = Producer({"bootstrap.servers": bootstrap_of(broker), **options})

    def poll(self) -> None:
        rows = self._claim()
        self._publish(rows)
        self._update(rows, status="SENT", sent_at=func.now())

    def crash_during_a_batch(self) -> None:
        """Leave a dead row, retries that are not due, and claimed rows of which only half were published."""
        rows = self._claim()
        self._update([row for row in rows if row.aggregate_id == DEAD_KEY], status="DEAD")
        self._update([row for row in rows if row.aggregate_id == FAILING_KEY], status="RETRY", next_retry_at=IN_AN_HOUR)

        claimed = [row for row in rows if row.aggregate_id not in (DEAD_KEY, FAILING_KEY)]
        self._publish(claimed[: len(claimed) // 2])

    def _claim(self) -> list[Any]:
        is_due = outbox_event.c.status.in_(["PENDING", "RETRY"]) & (outbox_event.c.next_retry_at <= func.now())
        with self._engine.connect() as connection:
            rows = list(connection.execute(outbox_event.select().where(is_due).order_by("id")))

        self._update(rows, status="PROCESSING", locked_by="job", locked_until=IN_AN_HOUR)
        return rows

    def _publish(self, rows: list[Any]) -> None:
        for row in rows:
            envelope = {
                "eventId": row.event_id,
                "eventType": row.event_type,
                "aggregateId": row.aggregate_id,
                "payload": row.payload,
            }
            self._producer.produce(self._topic, json.dumps(envelope), row.aggregate_id)
        assert self._producer.flush(60) == 0

    def _update(self, rows: list[Any], **values: object) -> None:
        ids = [row.id for row in rows]
        with self._engine.begin() as connection:
            connection.execute(outbox_event.update().where(outbox_event.c.id.in_(ids)).values(values))


class Stock:
    """The consuming service: its old consumer, and the table in which both consumers record what they apply."""

    def __init__(self, engine: Engine, broker: str, topic: str, group: str) -> None:
        self._engine = engine
        self._topic = topic
        self._group = group
        self._kafka: dict[str, Any] = {"bootstrap.servers": bootstrap_of(broker)}
        stock_tables.create_all(engine)

    @contextmanager
    def running_old_consumer(self) -> Iterator[None]:
        with closing(self._connect()) as consumer:
            consumer.subscribe([self._topic])
            with repeating(lambda: self._consume_batch(consumer)):
                yield

    def _connect(self) -> Consumer:
        options = {"group.id": self._group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        return Consumer(self._kafka | options)

    def _consume_batch(self, consumer: Any) -> None:
        messages = consumer.consume(500, 0.2)
        with self._engine.begin() as connection:
            for message in messages:
                assert not message.error(), message.error()
                envelope = json.loads(message.value())
                record = {"consumer_name": self._group, "event_id": envelope["eventId"]}
                is_new = connection.execute(consumed_event.insert().prefix_with("IGNORE"), record).rowcount
                if is_new:
                    connection.execute(applied.insert(), {"order_id": envelope["aggregateId"], **envelope["payload"]})

        if messages:
            consumer.commit(asynchronous=False)

    def repeat_last_messages(self) -> None:
        """Publish each partition's last consumed message again, as a relay can after a crash."""
        producer = Producer(self._kafka)
        with closing(self._connect()) as consumer:
            partitions = [TopicPartition(self._topic, number) for number in range(PARTITIONS)]
            for commit in consumer.committed(partitions, timeout=30):
                assert commit.offset > 0, "the keys must use every partition"
                consumer.assign([TopicPartition(self._topic, commit.partition, commit.offset - 1)])
                message: Any = consumer.poll(60)
                producer.produce(
                    self._topic, message.value(), message.key(), partition=commit.partition, headers=message.headers()
                )
        assert producer.flush(60) == 0

    def wait_for_versions(self, versions: dict[str, int]) -> None:
        wait_until(
            lambda: set(versions.items()) <= set(self._read_applied()),
            seconds=180,
            what=lambda: f"the versions {versions}: {self.count_faults(versions)}",
            interval=0.2,
        )

    def count_faults(self, versions: dict[str, int]) -> dict[str, int]:
        """Compare the applied events with each order's versions, from 1 to the given one."""
        faults = Counter[str]()
        newest = Counter[str]()
        seen = set()
        for key, version in self._read_applied():
            if (key, version) in seen:
                faults["applied twice"] += 1
            elif version < newest[key]:
                faults["reordered"] += 1
            seen.add((key, version))
            newest[key] = max(newest[key], version)

        expected = {(key, version) for key, last in versions.items() for version in range(1, last + 1)}
        faults["not applied"] = len(expected - seen)
        return {fault: count for fault, count in faults.items() if count}

    def _read_applied(self) -> list[tuple[str, int]]:
        with self._engine.connect() as connection:
            return [(row.order_id, row.version) for row in connection.execute(applied.select().order_by("id"))]
