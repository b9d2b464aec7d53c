"""The migration from a hand-written outbox, with its own polling job and its own consumers."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from sqlalchemy import Table
from sqlalchemy.orm import Session

from pillarbox import Inbox
from services.access import bootstrap_of
from tests.support.docs.bridge import create_old_row, load_file, write_guide
from tests.support.docs.broker_tools import PARTITIONS, copy_offsets
from tests.support.docs.procedures import Page
from tests.support.docs.workload import Service, Workload, runs_on


class OldSystem:
    """Publishes with the headers `id` and `eventType`, and remembers the IDs that each consumer has processed."""

    def __init__(self, workload: Workload, table: Table) -> None:
        self._workload, self._table, self._engine = workload, table, workload.outbox.engine
        self._kafka: dict[str, Any] = {"bootstrap.servers": bootstrap_of(workload.broker)}
        self.processed: dict[str, list[str]] = {service.role: [] for service in workload.services}
        table.create(self._engine)

    def add_round(self) -> None:
        with self._engine.begin() as connection:
            for event in self._workload.create_round():
                connection.execute(self._table.insert(), create_old_row(event.type, event.key, event.payload))

    def publish(self, *, mark_as_sent: bool) -> None:
        producer = Producer(self._kafka | {"partitioner": "murmur2_random", "enable.idempotence": True})
        with self._engine.begin() as connection:
            for row in connection.execute(self._table.select().filter_by(status="PENDING").order_by("id")):
                headers = {"id": row.event_id, "eventType": row.event_type}
                producer.produce(self._workload.topic, json.dumps(row.payload), row.aggregate_id, headers=headers)
            assert producer.flush(60) == 0
            if mark_as_sent:
                connection.execute(self._table.update().values(status="SENT"))

    def consume(self, service: Service) -> None:
        """Read the topic to its end. Closing the client commits the offsets."""
        options = {"group.id": f"old-{service.name}", "auto.offset.reset": "earliest", "enable.partition.eof": True}
        with closing(Consumer(self._kafka | options)) as consumer, Session(self._engine) as session, session.begin():
            consumer.assign([TopicPartition(self._workload.topic, number) for number in range(PARTITIONS)])
            finished_partitions = set[int]()
            while len(finished_partitions) < PARTITIONS:
                message: Any = consumer.poll(60)
                if error := message.error():
                    assert error.code() == KafkaError._PARTITION_EOF, error
                    finished_partitions.add(message.partition())
                elif (event_id := dict(message.headers())["id"].decode()) not in self.processed[service.role]:
                    self.processed[service.role].append(event_id)
                    service.apply(message.key().decode(), json.loads(message.value())["number"], session)


@runs_on("kafka")
def test_a_migration_from_a_hand_written_outbox_repeats_no_event(workload: Workload, tmp_path: Path) -> None:
    """The old job sends no envelope, and the new consumers have other names than the old ones."""
    write_guide(tmp_path, {'"orders"': repr(workload.topic), "Event(envelope,": "Event(payload,"})
    bridge = load_file(tmp_path / "bridge.py")
    old = OldSystem(workload, bridge["old_outbox"])
    workload.schedule_event()
    old.add_round()
    old.publish(mark_as_sent=True)
    old.consume(workload.stock)  # `mail` is behind.
    old.add_round()

    page = Page("guides/migrate-from-own-outbox.md", workload)
    page.says("Stop the old polling job completely")
    old.publish(mark_as_sent=False)  # It is stopped before it marks these rows, so the bridge adds them again.
    with Session(workload.outbox.engine) as session, session.begin():
        bridge["move_events"](session)
    page.says("replace each insert into the old table with `add_event`")
    old.add_round()
    with Session(workload.outbox.engine) as session, session.begin():
        for event in workload.create_round():
            bridge["add_event"](session, event, workload.topic)

    page.says("until it has finished all of the old job's messages")
    for service in workload.services:
        old.consume(service)
    page.says("Copy its processed IDs")
    for service in workload.services:
        with workload.inbox.engine.begin() as connection:
            Inbox(service.name).once_each(connection, old.processed[service.role])
    page.says("copy the old group's offsets")
    for service in workload.services:
        copy_offsets(workload.broker, f"old-{service.name}", service.name)
    workload.break_handler()
    workload.work(workload.stock)  # Only now does the relay publish the bridge's duplicates.
    assert workload.list_parked(workload.stock) == ["DEAD", "HELD", "HELD", "RETRY"]

    workload.finish()
    workload.assert_applied_once_in_order()
